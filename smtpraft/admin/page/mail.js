// The search, the lists of waiting and held messages and of senders, and the dialog with a message's story and its actions.

const QUEUE_EVERY_MS = 3000;
const SENDERS_EVERY_MS = 30000;
const STATE_TONES = { [FOR_NOW]: "warn", delivered: "good", deferred: "warn", waiting: "warn", held: "lead", returned: "bad", refused: "bad", poison: "bad", kept: "bad", notifying: "warn", quarantined: "bad" };
const STEP_TONES = { [FOR_NOW]: "warn", delivered: "good", deferred: "warn", failed: "bad", expired: "bad", refused: "bad" };
let search = null;  // the search that is shown: its query, results and last answer
let story = null;  // the dialog's content: the queue id, the result, the header fields

const statePill = (state) => pill(STATE_TONES[state] || "", state);
// After a 4yz reply the sender keeps its message, and tries again.
const stepName = (step) => (step.what === "refused" && step.reply?.startsWith("4") ? FOR_NOW : step.what);
const resultPill = (result) => statePill(result.id ? result.state : stepName(result.steps[0]));
const senderOf = (mail) => isolated(mail.sender || "<>");
const withMore = (first, count) => [isolated(first ?? "–"), count > 1 ? ` +${count - 1}` : ""];
const isQueued = (result) => ["waiting", "held"].includes(result.state);

// ---- the search ----
function startSearch() {
  const query = new URLSearchParams([...new FormData($("search-form"))].map(([name, value]) => [name, value.trim()]));
  if (query.get("since")) query.set("since", Math.floor((last ? last.time : Date.now() / 1000) - query.get("since")));
  search = { query, results: [], answer: {} };
  return continueSearch();
}
async function continueSearch() {
  const mine = search;
  if (mine.isBusy) return;
  mine.isBusy = true;
  setText($("search-status"), "Asking all nodes…");
  const answer = await talk(`/v1/search?${mine.query}&after=${encodeURIComponent(mine.answer.next || "")}`);
  mine.isBusy = false;
  if (mine !== search) return;  // a newer search is under way
  if (answer.ok) Object.assign(mine, { answer, results: [...mine.results, ...answer.results] });
  drawResults();
  if (!answer.ok) setText($("search-status"), errorOf(answer));
}
function drawResults() {
  const { results, answer } = search, { next, since, unanswered = [], problems = [], gaps = [] } = answer;
  const found = results.length ? `${counted(results.length, "result", "results")}${next ? " so far" : ""}${results.length > 1 ? ", newest first" : ""}.` : next ? "Nothing found so far." : "Nothing found.";
  setText($("search-status"), `${found}${since && !next ? ` The history begins ${day(since)}, ${clock(since)}.` : ""}`);
  const isPart = !results.length && !next && ["q", "user"].some((name) => /^\p{L}[^@:\s]*$/u.test(search.query.get(name)));
  redraw("search-notes", [
    ...(isPart ? ["A part of an address finds nothing: write all of it, as in ann@example.org, or a domain."] : []),
    ...(unanswered.length ? [`No answer from ${unanswered.join(", ")}: mail that was refused there is missing.`] : []),
    ...problems.map((problem) => `${problem.node}: ${problem.text}${problem.time ? ` (${moment(problem.time)})` : ""}`),
    ...gaps.map((gap) => `There is no history from ${moment(gap.since)} to ${moment(gap.until)}.`),
  ].map((text) => el("li", {}, text)));
  $("results").hidden = !results.length;
  if (!next && document.activeElement === $("search-more")) $("results").focus({ preventScroll: true });
  $("search-more").hidden = !next;
  redraw("result-rows", results.map((result, place) => {
    const reply = result.steps.findLast((step) => step.reply)?.reply ?? (result.id ? "–" : result.steps[0].text);
    const name = `${moment(result.time)}: ${result.id || "a refusal"}, from ${result.sender || "<>"}`;
    return el("tr", {},
      cell("", {}, button({ class: "link", "aria-label": name }, moment(result.time), () => openStory(search.results[place].id, search.results[place]))),
      cell("State", {}, resultPill(result)), cell("From", { class: "clip" }, senderOf(result)),
      cell("To", { class: "clip" }, ...withMore(result.recipients[0], result.recipient_count)), cell("Last reply", { class: "long" }, isolated(reply)),
      el("td", { class: "acts" }, ...listButtons(result)));
  }));
}

// ---- the oldest messages ----
const oldest = { waiting: { rows: "message-rows", turn: 0 }, held: { rows: "held-rows", turn: 0 } };

// A filter may read the whole queue, so it is used only for mail that the overview has counted.
async function loadOldest(state) {
  if (!last) return;
  const list = oldest[state], turn = ++list.turn, count = state === "held" ? last.queue.held : waitingIn(last);
  const answer = count ? await talk(`/v1/queue?linearizable=0&limit=${Math.min(12, count)}&recipients=1&state=${state}`) : { ok: true, messages: [] };
  if (answer.ok && turn === list.turn) { list.answer = answer; drawOldest(state); }
}
const waitingIn = ({ queue }) => queue.queued + queue.deferred;

function drawOldest(state) {
  const { answer, rows: id } = oldest[state];
  const rows = answer.messages.map((message) => el("tr", {},
    cell("", {}, button({ class: "id" }, message.id, () => openStory(message.id))), cell("State", {}, statePill(message.held_as in STATE_TONES ? message.held_as : message.state)),
    cell("From", { class: "clip" }, senderOf(message)), cell("To", { class: "clip" }, ...withMore(message.recipients[0].address, message.recipient_count)),
    cell("Last reply", { class: "long" }, isolated(message.last_reply || "–")), cell("Age", { class: "num" }, span((last ? last.time : Date.now() / 1000) - message.arrival_time))));
  redraw(id, rows.length ? rows : [emptyRow(6, answer.next ? `The queue is long: search for the state “${state}”.` : `No mail is ${state}.`)]);
}
// Held mail changes rarely, and may lie at the end of a long queue: it is read again when its count changes.
let heldKey = "";
async function loadQueue() {
  const key = `${last?.queue.held} ${Math.floor(last?.time / 60)}`, isStale = key !== heldKey;
  heldKey = key;
  if (oldest.held.answer) drawOldest("held");
  await Promise.all([loadOldest("waiting"), isStale && loadOldest("held")]);
}

// ---- who sends most ----
async function loadSenders() {
  const answer = mayOperate && await talk("/v1/senders");
  $("senders").hidden = !(answer && mayOperate);
  if ($("senders").hidden) { fill("sender-rows", []); return; }
  setText($("senders-note"), answer.ok ? `Of ${counted(answer.messages, "message", "messages")} since ${moment(answer.since)}` : "");
  const rows = (answer.senders || []).map((one) => el("tr", {},
    cell("", { class: "long" }, el("span", {}, button({ class: "link", title: "Find its mail" }, isolated(one.user || one.client), () => findMailOf(one)), " ", el("small", {}, one.user ? `last from ${one.client}` : "no login"))),
    cell("Last sender", { class: "clip" }, senderOf(one)), cell("Messages", { class: "num" }, whole(one.messages)), cell("Recipients", { class: "num" }, whole(one.recipients))));
  redraw("sender-rows", rows.length ? rows : [emptyRow(4, answer.ok ? "Nobody has sent mail." : errorOf(answer))]);
}
function findMailOf({ user, client }) {
  const form = $("search-form"), field = form.elements[user ? "user" : "client"];
  form.reset();
  field.value = user || client;
  form.elements.since.value = "3600";
  field.focus();
  startSearch();
}

// ---- one message ----
function openStory(id, result) {
  story = { id, result, headers: null };
  setText($("message-title"), id || "A refusal");
  setText($("message-status"), "");
  fill("message-actions", []);
  fill("message-body", [el("p", { class: "none" }, "Asking all nodes…")]);
  $("message").showModal();
  if (result) drawStory();
  if (id) loadStory();
}
async function loadStory() {
  const mine = story, turn = (mine.turn = (mine.turn || 0) + 1);
  const about = mine.result?.about, answer = await talk(`/v1/search?q=${mine.id}${about ? `&recipient=${encodeURIComponent(about)}` : ""}`);
  const result = answer.results?.find((one) => one.id === mine.id);
  if (result && mayOperate && isQueued(result) && !mine.headers) mine.headers = (await talk(`/v1/queue/${mine.id}/headers`)).headers;
  if (mine !== story || turn !== mine.turn) return;
  if (!result) {
    fill("message-actions", []);
    fill("message-body", [el("p", { class: "none" }, answer.ok ? "It has left the queue, and no node has its history." : errorOf(answer))]);
    return;
  }
  mine.result = result;
  drawStory();
  const place = search ? search.results.findIndex((one) => one.id === mine.id) : -1;
  if (place >= 0) { search.results[place] = result; drawResults(); }
}
function drawStory() {
  const { result, headers } = story, foreign = (text) => text && isolated(text);
  const more = result.recipient_count - result.recipients.length;
  redraw("message-body", [
    pairs([
      ["State", resultPill(result)], ["State and story of", foreign(result.about)], ["Refused by", foreign(result.rule)],
      ["Subject", foreign(headers?.find(([name]) => name.toLowerCase() === "subject")?.[1])], ["From", senderOf(result)],
      ["To", result.recipients.length && el("ul", {}, ...result.recipients.map((one) => el("li", {}, isolated(one))), more > 0 ? el("li", {}, `and ${whole(more)} more`) : null)],
      ["Message-ID", foreign(result.message_id)], ["Client", foreign([result.client, result.helo && `(${result.helo})`].filter(Boolean).join(" "))],
      ["Login", foreign(result.user)], ["TLS", foreign(result.tls)], ["Size", result.size_bytes && bytes(result.size_bytes)],
    ]),
    el("h3", {}, "Its story"),
    el("ol", { class: "steps" }, ...result.steps.map((step) => el("li", {},
      el("span", { class: "soft" }, step.time ? moment(step.time) : ""), el("b", { class: STEP_TONES[stepName(step)] }, stepName(step)),
      el("span", {}, step.node ? `${step.node}: ` : "", isolated(step.text))))),
  ]);
  redraw("message-actions", mayOperate && isQueued(result) ? actionsOf(result) : []);
  if ($("message").open && !document.activeElement.closest("dialog")) $("message-close").focus();
}

// ---- retry, hold, release and delete ----
function actionsOf({ id, state }) {
  const action = (text, name, done) => button({ "data-id": id }, text, async () => {
    const mine = story, answer = await talk(`/v1/queue/${name}`, { ids: [id] });
    if (mine === story) afterAction(answer, done);
  });
  const others = state === "held" ? [action("Release", "release", "Released.")] : [action("Hold", "hold", "Held."), action("Retry now", "flush", "It is tried again now.")];
  return [...others, button({ class: "wrong", "data-id": id }, "Delete…", () => askToDelete(id))];
}
function askToDelete(id) {
  let answer = null;
  askToChange({
    title: `Delete ${id}?`, note: "The recipients that still wait will not get it, and its sender is not notified. This cannot be undone.", button: "Delete",
    run: async () => (answer = await talk("/v1/queue/delete", { ids: [id] })), after: () => afterAction(answer, "Deleted."),
  });
}
function afterAction(answer, done) {
  setText($("message-status"), !answer.ok ? errorOf(answer) : answer.changed ? done : "Nothing changed: its state is another by now.");
  loadStory();
  loadQueue();
}
$("search-form").addEventListener("submit", (event) => { event.preventDefault(); startSearch(); });
$("search-more").addEventListener("click", continueSearch);
