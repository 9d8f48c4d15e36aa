// The dialog with one message's story and its actions. While it is open, the URL names it: `#mail?id=…`.
// With `about=…`, the story is only that of this recipient or @domain.

const STEP_TONES = { [FOR_NOW]: "warn", delivered: "good", deferred: "warn", failed: "bad", expired: "bad", refused: "bad", bounced: "bad", complained: "bad", unclear: "warn", held: "lead" };
// The steps that a person can cause, each with its word in the record of changes.
const RECORDED_STEPS = { held: "held", released: "released", deleted: "deleted", flushed: "retried" };
const RECORDED_WITHIN_S = 10;  // between the record of a request and the step that it has caused
const NOTIFICATION_STEP = /^(.*(?:notification|report) (?:is|about) )([0-9A-Z]{12})$/s;
const LINKING_STEPS = ["accepted", "notified", "bounced", "complained", "unclear"];
const PRESENT_STEPS = ["next", "waits"];  // the groups of recipients say that, above the steps
const FOLDED_STEPS = ["deferred", "flushed"];
let story = null;  // the dialog's content: its key, whom it is about, the result, the changes that name it, and the header or source if read
let isAtClosedStory = false;  // the browser's history is at the entry of a story that was closed

// A refusal has no queue id. Its time, node and first recipient name it.
const storyKey = (mail) => mail.id ?? [mail.time, mail.node, mail.recipients[0] ?? ""].join("/");
const isRefusalKey = (key) => key.includes("/");

// A row of the queue has no steps, so its story must be asked for first.
function openStoryOf(mail) {
  mailList.url = location.hash;
  if (!isAtClosedStory) {  // Back closes the story
    history.replaceState({ isBeforeStory: true }, "");
    history.pushState(null, "", mailList.url);
  }
  openStory(storyKey(mail), mail.about, mail.steps.length ? mail : null);
}
function openStory(key, about, result = null) {
  story = { key, about, result, changes: [], headers: null, source: null, turn: 0, isOverList: true };
  isAtClosedStory = false;
  history.replaceState(null, "", mailUrl({ ...mailList.asked, id: key, about }));
  setText($("message-title"), isRefusalKey(key) ? "A refusal" : `Message ${key.slice(0, 40)}`);
  $("message-link").href = mailUrl({ id: key, about });
  setText($("message-status"), "");
  fill("message-actions", []);
  fill("message-body", [empty("Asking all nodes…")]);
  if (!$("message").open) $("message").showModal();
  if (result) drawStory();
  if (!result || result.id) loadStory();
}
// True if the URL has just gone from a story to the list behind it. That list keeps its pages and its selection.
const isBackFromStory = () => Boolean(story?.isOverList) && mailList.url === location.hash;

// The event fires late: by then, the URL may name another view, or another story may be open.
$("message").addEventListener("close", () => {
  story.isOverList = $("message").open;
  if ($("message").open || shownPanel !== "mail" || new URLSearchParams(location.hash.split("?")[1]).get("id") !== story.key) return;
  history.replaceState(null, "", mailList.url ?? mailUrl(mailList.asked));
  isAtClosedStory = Boolean(mailList.url);
  if (document.activeElement !== document.body && !$("message").contains(document.activeElement)) return;
  const row = [...$("result-rows").rows].find((one) => one.dataset.id === story.key);
  (row?.querySelector(".when button") ?? $("mail-summary")).focus({ preventScroll: true });
});
// A closed story leaves the list's URL twice in the history. Back passes the second one.
addEventListener("popstate", ({ state }) => {
  if (isAtClosedStory && state?.isBeforeStory && location.hash === mailList.url) history.back();
  isAtClosedStory = false;
});

// ---- loading ----
// Returns the search's answer, with `result` if the message was found. `about` limits it to a recipient.
async function findMessage(id, about) {
  const answer = await talk(`/v1/search?${new URLSearchParams({ q: id, recipient: about ?? "" })}`);
  const result = answer.results?.find((one) => one.id === id.toUpperCase());
  if (!result && answer.ok && about?.startsWith("@")) return findMessage(id);  // its recipients are in several subdomains
  return { ...answer, result: result && await withHoldReason(result) };
}
async function findRefusal(key) {
  const since = Number(key.split("/")[0]);
  const answer = await talk(`/v1/search?${new URLSearchParams({ state: "refused", since, until: (since + 0.001).toFixed(3), limit: 200 })}`);
  return { ...answer, result: answer.results?.find((one) => storyKey(one) === key) };
}
async function loadStory() {
  const mine = story, turn = ++mine.turn;
  const answer = await (isRefusalKey(mine.key) ? findRefusal(mine.key) : findMessage(mine.key, mine.about));
  const wasChanged = may("operate") && answer.result?.steps.some((step) => step.index && step.what in RECORDED_STEPS);
  const record = wasChanged ? await talk(`/v1/changes?match=${answer.result.id}`) : {};
  if (mine !== story || turn !== mine.turn) return;
  if (!answer.result) {
    fill("message-actions", []);
    fill("message-body", [answer.ok ? empty("No node knows this message", "It is not in the queue, and its history has expired or is on a node that does not answer.") : empty(errorOf(answer))]);
    return;
  }
  Object.assign(mine, { result: answer.result, changes: record.events ?? [] });
  drawStory();
  if (answer.result.id) replaceResult(answer.result);
}
// Only on a click: the record of changes names whoever reads a header or a source.
async function readStored(part) {
  const mine = story, answer = await talk(`/v1/queue/${mine.result.id}/${part}`);
  if (mine !== story) return;
  setText($("message-status"), answer.ok ? "" : errorOf(answer));
  if (!answer.ok) return;
  mine[part] = part === "headers" ? answer.headers : answer;
  drawStory();
  const shown = $(part === "headers" ? "message-header" : "message-source");
  shown.focus();
  shown.scrollIntoView({ block: "end" });
}

// ---- drawing ----
function drawStory() {
  const { result } = story, foreign = (text) => text && isolated(text);
  const more = result.recipient_count - result.recipients.length;
  const mailOf = (name, value) => value && el("a", { href: mailUrl({ [name]: value }), title: "List its mail" }, isolated(value));
  const verdict = groupsOf(result).length && result.state !== "held" ? [] : [statePill(result), el("p", {}, isolated(whyHeld(result)))];
  redraw("message-body", [
    el("div", { class: "verdict" }, ...verdict, scopeOf(result)),
    el("ul", { class: "groups", "aria-label": "Recipients" }, ...groupsOf(result).map(groupItem)),
    pairs([
      ["Refused by", foreign(result.rule)],
      ["Subject", foreign(result.subject)], ["From", foreign(result.is_bounce ? authorName(result) : result.header_from)], ["Envelope sender", !result.is_bounce && isolated(senderName(result))],
      ["To", (result.about || !groupsOf(result).length) && result.recipients.length && el("ul", {}, ...result.recipients.map((one) => el("li", {}, isolated(one))), more > 0 ? el("li", {}, `and ${whole(more)} more`) : null)],
      ["Message-ID", foreign(result.message_id)], ["Idempotency key", foreign(result.key)], ["Client", foreign([result.client, result.helo && `(${result.helo})`].filter(Boolean).join(" "))],
      ["Login", mailOf("user", result.user)], ["TLS", foreign(result.tls)], ["Sender checks", foreign(result.sender_checks)], ["Size", result.size_bytes && bytes(result.size_bytes)],
    ]),
    el("h3", {}, "Its story"),
    el("ol", { class: "steps" }, ...folded(result.steps.filter((step) => !PRESENT_STEPS.includes(step.what))).map(stepItem)),
    el("div", {}, ...storedParts()),
  ]);
  redraw("message-actions", [...listButtons(result), ...(isQueued(result) ? storyActions(result) : [])]);
  if ($("message").open && !document.activeElement.closest("dialog")) $("message-close").focus();
}
// Says whose state the story shows.
function scopeOf({ id, about, recipient_count: count }) {
  if (!id || count < 2) return null;
  const all = `all ${whole(count)} recipients`;
  if (!about) return el("p", { class: "scope soft" }, `State and story of ${all}`);
  return el("p", { class: "scope soft" }, "State and story of ", isolated(about), " only. ", el("a", { href: mailUrl({ ...mailList.asked, id }) }, `Show ${all}`));
}
function groupItem(group) {
  const { state, recipients, count, reply } = group, more = count - recipients.length;
  const named = [recipients.join(", "), more > 0 && (recipients.length ? `and ${whole(more)} more` : counted(more, "recipient", "recipients"))].filter(Boolean);
  return el("li", {}, el("span", {}, pill(STATE_TONES[state] || "", state)), el("div", {},
    el("p", {}, el("b", {}, isolated(named.join(" ")))), el("p", { class: "why" }, isolated(whyWaiting(group))),
    reply && story.result.held_as !== "quarantined" ? el("p", { class: "soft" }, isolated(reply)) : null));
}
// Within a run of deferrals and retries, equal steps become one, with their `count` and the time of the last.
function folded(steps) {
  const shown = [], run = new Map();
  for (const step of steps) {
    if (!FOLDED_STEPS.includes(step.what)) run.clear();
    const key = JSON.stringify([step.what, step.node, step.text, authorOfStep(step)]);
    if (!run.has(key)) shown.push(run.set(key, { ...step, count: 0 }).get(key));
    Object.assign(run.get(key), { count: run.get(key).count + 1, lastTime: step.time });
  }
  return shown;
}
function stepItem(step) {
  const tone = STEP_TONES[stepName(step)], repeats = step.count > 1 ? el("small", { class: "repeats" }, ` ${whole(step.count)} times, last at ${shortMoment(step.lastTime)}`) : null;
  return el("li", { "data-tone": tone },
    el("span", { class: "soft" }, step.time ? shortMoment(step.time) : ""), el("b", { class: tone }, RECORDED_STEPS[step.what] ?? stepName(step)),
    el("span", {}, step.node ? el("span", { class: "node" }, `${step.node}: `) : null, ...stepText(step), repeats));
}
function stepText(step) {
  const author = authorOfStep(step);
  if (author) return [isolated(`${RECORDED_STEPS[step.what]} by ${author}`)];
  const isWritten = story.result.is_bounce && step.what === "accepted";
  const text = isWritten ? step.text.replace(/^from <> by itself/, "written by this cluster") : step.text;
  const linked = LINKING_STEPS.includes(step.what) && NOTIFICATION_STEP.exec(text);
  return linked ? [isolated(linked[1]), el("a", { href: mailUrl({ id: linked[2] }) }, linked[2])] : [isolated(text)];
}
// The queue does not know who has changed a message. The record of changes does, if it names the message's id.
function authorOfStep(step) {
  if (!step.index || !(step.what in RECORDED_STEPS)) return null;
  const saysSo = new RegExp(`^\\d+ messages? ${RECORDED_STEPS[step.what]}\\b`);
  const found = story.changes.filter((change) => saysSo.test(change.text) && Math.abs(change.time - step.time) < RECORDED_WITHIN_S);
  const authors = found.map((change) => (change.sudo_user ? `${change.author}, sudo by ${change.sudo_user}` : change.author));
  return new Set(authors).size === 1 ? authors[0] : null;
}
function storedParts() {
  const { result, headers, source } = story, mayRead = may("operate") && isQueued(result);
  const offers = [!source && button({}, "Show its source", () => readStored("source")), !headers && button({}, "Show its header, decoded", () => readStored("headers"))].filter(Boolean);
  return [
    el("div", {}, ...(source ? [sourceBlock(source)] : [])),
    el("div", {}, ...(headers ? [el("h3", {}, "Its header"), el("pre", { id: "message-header", tabindex: 0 }, ...headers.map(([name, value]) => el("p", {}, el("b", {}, isolated(name), ": "), isolated(value))))] : [])),
    mayRead && offers.length ? el("p", { class: "reveal" }, ...offers, el("small", {}, "The record of changes notes each reading.")) : null,
  ];
}
// Header and body scroll apart, so that a long header does not hide the body.
function sourceBlock(source) {
  const part = (name, text, omittedBytes) => [
    el("h3", {}, `Source of its ${name}`, omittedBytes ? el("span", { class: "omitted" }, ` ${bytes(omittedBytes)} more are not shown`) : null),
    el("pre", { class: name, tabindex: 0, dir: "ltr" }, text.replaceAll("\r\n", "\n")),
  ];
  return el("div", { id: "message-source", tabindex: -1 }, ...part("header", source.header, source.header_omitted_bytes), ...part("body", source.body, source.body_omitted_bytes));
}

// ---- retry, hold, release and delete ----
function storyActions(result) {
  const { id } = result, allows = (name) => MAIL_ACTIONS[name].allows(result), primary = { class: "primary" };
  const atOnce = (text, name, done, attributes = {}) => button(attributes, text, async () => {
    const mine = story, answer = await talk(`/v1/queue/${name}`, { ids: [id] });
    const unchanged = name === "flush" ? "Nothing changed: it is due already, or no longer waits." : "Nothing changed: its state is another by now.";
    const outcome = !answer.ok ? errorOf(answer) : answer.changed ? done : unchanged;
    if (mine === story && $("message").open) afterStoryAction(outcome); else reportMail(`${id}: ${outcome}`, answer.changed ? "good" : "bad");
  });
  const confirmed = (text, name, attributes = {}) => button(attributes, text, () => askToChangeMail(name, { ids: [id], count: 1, shown: aboutMessages(name, [result]), after: afterStoryAction }));
  return [
    allows("delete") && confirmed("Delete…", "delete", { class: "wrong" }),
    allows("hold") && (result.state === "held" ? confirmed("Hold…", "hold") : atOnce("Hold", "hold", result.about ? "Held, for all recipients that still wait." : "Held.")),
    allows("flush") && atOnce("Retry now", "flush", groupsOf(result).some(cannotBeTried) ? "It is tried again now, except at a suspended destination." : "It is tried again now.", primary),
    allows("release") && (result.is_user_disabled ? confirmed("Release…", "release") : atOnce("Release", "release", result.about ? "Released, for all recipients." : "Released.", primary)),
    may("helpdesk") && isReleasable(result) && !allows("release") && el("span", { class: "soft" }, "Only an operator can release it."),
  ].filter(Boolean);
}
// The focus leaves the buttons: Release takes the place of Hold, and a second Enter would send the message.
function afterStoryAction(text) {
  setText($("message-status"), text);
  $("message-status").focus();
  loadStory();
  if (mailList.isQueue) loadMailList();
}
poll("mail", () => $("message").open && !$("change").open && story.result && isQueued(story.result) && loadStory(), MAIL_EVERY_MS);
