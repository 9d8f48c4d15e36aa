// The view Mail: the search, the lists of held and waiting messages, the release of several at once, and who sends most.

const QUEUE_EVERY_MS = 3000;
const SENDERS_EVERY_MS = 30000;
const MAIL_COLUMNS = 6;
const STATE_TONES = { [FOR_NOW]: "warn", delivered: "good", deferred: "warn", waiting: "warn", held: "lead", returned: "bad", refused: "bad", poison: "bad", kept: "bad", notifying: "warn", quarantined: "bad" };
let search = null;  // the search that is shown: its query, results and last answer

// After a 4yz reply the sender keeps its message, and tries again.
const stepName = (step) => (step.what === "refused" && step.reply?.startsWith("4") ? FOR_NOW : step.what);
const senderOf = (mail) => isolated(mail.sender || "<>");
const authorOf = (mail) => isolated(mail.header_from || mail.sender || "<>");
const isQueued = (result) => ["waiting", "held"].includes(result.state);
const waitingIn = ({ queue }) => queue.queued + queue.deferred;
const mayRelease = (mail) => mail.state === "held" && (may("operate") || (may("helpdesk") && ["quarantined", "kept"].includes(mail.held_as) && !mail.is_user_disabled));

function statePill(mail) {
  const state = !mail.id ? stepName(mail.steps[0]) : mail.held_as in STATE_TONES ? mail.held_as : mail.state;
  return pill(STATE_TONES[state] || "", state);
}
// A row of any list of mail. Its id is an attribute, so that `update` never reuses the row for another message.
function mailRow(mail, { time, recipient, reply, open }) {
  const name = `${moment(time)}: ${mail.id || "a refusal"}, from ${mail.header_from || mail.sender || "<>"}`;
  const line = (text, attributes = {}) => (text ? el("p", attributes, isolated(text)) : null), soft = { class: "soft" };
  return el("tr", { "data-id": mail.id },
    el("td", { class: "tick" }, mayRelease(mail) ? el("input", { type: "checkbox", value: mail.id, "aria-label": `Select ${name}` }) : null),
    el("td", { class: "when" }, button({ class: "link", "aria-label": name }, day(time) === day(Date.now() / 1000) ? clock(time) : `${day(time).replace(/ \d+$/, "")}, ${clock(time).slice(0, 5)}`, open)),
    el("td", { class: "state" }, statePill(mail)),
    el("td", { class: "from" }, el("p", {}, authorOf(mail)), mail.header_from && mail.header_from !== mail.sender ? el("p", soft, "via ", senderOf(mail)) : null),
    el("td", { class: "to" }, line(recipient ?? "–"), mail.recipient_count > 1 ? el("p", soft, `and ${whole(mail.recipient_count - 1)} more`) : null),
    el("td", { class: "details" }, line(mail.subject, { class: "subject" }), line(reply, { class: "reply soft" }), mail.key ? el("p", soft, "key ", isolated(mail.key)) : null));
}

// ---- the selection ----
// Lets the user select messages in a card, and release them. The selection is a set of ids, since rows come and go.
function selectable(cardId) {
  const card = $(cardId), all = card.querySelector("[data-all]"), release = card.querySelector("[data-release]");
  let offered = new Map(), chosen = new Set();
  const draw = () => {
    for (const box of card.querySelectorAll("tbody [type=checkbox]")) box.checked = chosen.has(box.value);
    all.hidden = release.hidden = !offered.size;
    all.checked = chosen.size > 0 && chosen.size === offered.size;
    all.indeterminate = chosen.size > 0 && !all.checked;
    release.disabled = !chosen.size;
    setText(release, chosen.size ? `Release ${counted(chosen.size, "message", "messages")}…` : "Release…");
  };
  card.addEventListener("change", ({ target }) => {
    if (target === all) chosen = new Set(all.checked ? offered.keys() : []);
    else if (target.checked) chosen.add(target.value);
    else chosen.delete(target.value);
    draw();
  });
  release.addEventListener("click", () => askToRelease([...offered.values()].filter((mail) => chosen.has(mail.id)), () => { chosen.clear(); draw(); }));
  // Takes the messages that the card shows now. One that is no longer shown is no longer selected.
  return (shown) => {
    offered = new Map(shown.filter(mayRelease).map((mail) => [mail.id, mail]));
    chosen = new Set([...chosen].filter((id) => offered.has(id)));
    draw();
  };
}
const offerResults = selectable("found"), offerHeld = selectable("held");

function askToRelease(messages, clear) {
  const ids = messages.map((mail) => mail.id), count = counted(ids.length, "message", "messages");
  askToChange({
    title: `Release ${count}?`, note: "Released mail is delivered, and is not checked again.", button: "Release",
    shown: [el("ul", { class: "chosen", tabindex: 0 }, ...messages.map((mail) => el("li", {}, statePill(mail), el("span", {}, authorOf(mail), el("small", {}, " ", isolated(mail.subject || mail.id))))))],
    run: () => talk("/v1/queue/release", { ids }),
    done: ({ changed }) => (changed < ids.length ? [el("p", {}, `${whole(changed)} of ${count} released. The others were no longer held.`)] : null),
    after: () => { clear(); loadQueue(true); renewResults(ids); },
  });
}

// ---- the search ----
// Shows the search that the URL names, or without one the queue.
function showMail(query) {
  const form = $("search-form"), fields = [...form.elements].filter((field) => field.name);
  for (const field of fields) field.value = query?.get(field.name) ?? "";
  for (const choice of form.querySelectorAll("select")) choice.selectedIndex = Math.max(0, choice.selectedIndex);
  if (fields.some((field) => field.name !== "q" && field.value)) $("filters").open = true;
  $("found").hidden = !query;
  $("queue-lists").hidden = Boolean(query);
  search = null;
  if (query) startSearch(); else loadQueue(true);
}
// The conditions in the form. Without any, the search lists all mail.
function formQuery() {
  const given = [...new FormData($("search-form"))].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value);
  return new URLSearchParams(given.length ? given : { q: "" });
}
const searchUrl = (query) => `#mail?${String(new URLSearchParams(query)).replaceAll("%40", "@")}`;

function startSearch() {
  const query = formQuery();
  if (query.has("within")) query.set("since", Math.floor((last ? last.time : Date.now() / 1000) - query.get("within")));
  query.delete("within");
  search = { query, results: [], answer: null };
  drawResults();
  return continueSearch();
}
async function continueSearch() {
  const mine = search;
  if (mine.isBusy) return;
  mine.isBusy = true;
  setText($("search-status"), "Asking all nodes…");
  const answer = await talk(`/v1/search?${mine.query}&after=${encodeURIComponent(mine.answer?.next || "")}`);
  const results = await Promise.all((answer.results || []).map(withHoldReason));
  mine.isBusy = false;
  if (mine !== search) return;  // a newer search is under way
  if (answer.ok) Object.assign(mine, { answer, results: [...mine.results, ...results] });
  drawResults();
  if (!answer.ok) setText($("search-status"), errorOf(answer));
}
// Only the queue knows why a message is held.
async function withHoldReason(result) {
  if (result.state !== "held") return result;
  const { held_as: heldAs, is_user_disabled: isUserDisabled } = await talk(`/v1/queue/${result.id}?linearizable=0`);
  return { ...result, held_as: heldAs, is_user_disabled: isUserDisabled };
}
// Returns the search's answer for one message, with `result` if it was found. `about` limits it to a recipient.
async function findMessage(id, about) {
  const answer = await talk(`/v1/search?q=${id}${about ? `&recipient=${encodeURIComponent(about)}` : ""}`);
  const result = answer.results?.find((one) => one.id === id);
  if (!result && answer.ok && about?.startsWith("@")) return findMessage(id);  // its recipients are in several subdomains
  return { ...answer, result: result && await withHoldReason(result) };
}
function replaceResult(result) {
  const place = search ? search.results.findIndex((one) => one.id === result.id) : -1;
  if (place >= 0) { search.results[place] = result; drawResults(); }
}
async function renewResults(ids) {
  for (const { id, about } of (search?.results || []).filter((one) => ids.includes(one.id))) {
    const { result } = await findMessage(id, about);
    if (result) replaceResult(result);
  }
}
function drawResults() {
  const { results, answer, query } = search, { next, since, unanswered = [], problems = [], gaps = [] } = answer || {};
  const found = results.length ? `${counted(results.length, "result", "results")}${next ? " so far" : ""}${results.length > 1 ? ", newest first" : ""}.` : next ? "Nothing found so far." : "Nothing found.";
  if (answer) setText($("search-status"), `${found}${since && !next ? ` The history begins ${day(since)}, ${clock(since)}.` : ""}`);
  redraw("search-notes", [
    ...(unanswered.length ? [`No answer from ${unanswered.join(", ")}: mail that was refused there is missing.`] : []),
    ...problems.map((problem) => `${problem.node}: ${problem.text}${problem.time ? ` (${moment(problem.time)})` : ""}`),
    ...gaps.map((gap) => `There is no history from ${moment(gap.since)} to ${moment(gap.until)}.`),
  ].map((text) => el("li", {}, text)));
  if (!next && document.activeElement === $("search-more")) $("results").focus({ preventScroll: true });
  $("search-more").hidden = !next;
  $("results").hidden = !answer || (!results.length && Boolean(next));
  const rows = results.map((result, place) => mailRow(result, {
    time: result.time, recipient: result.recipients[0], reply: result.steps.findLast((step) => step.reply)?.reply ?? result.steps.at(-1)?.text,
    open: () => openStory(search.results[place].id, search.results[place]),
  }));
  const isPart = ["q", "user"].some((name) => /^\p{L}[^@:\s]*$/u.test(query.get(name) || "") && !query.get(name).includes("."));
  const hint = isPart ? "A part of an address finds nothing, nor does a name or a word of a subject. Search for a whole address, as in ann@example.org, a domain, a queue id or a Message-ID." : "Try the recipient’s address, the sender’s domain, or fewer filters.";
  redraw("result-rows", rows.length || !answer ? rows : [emptyRow(MAIL_COLUMNS, "No mail matches", hint)]);
  offerResults(results);
}

// ---- the oldest messages ----
const oldest = {
  held: { limit: 25, turn: 0, count: (view) => view.queue.held, note: "not delivered until somebody releases it", none: ["No mail is held", "Quarantined and kept mail appears here."] },
  waiting: { limit: 12, turn: 0, count: waitingIn, note: "the nodes keep trying", none: ["No mail is waiting", "Mail that cannot be delivered at once appears here."] },
};

// A filter may read the whole queue, so it is used only for mail that the overview has counted.
async function loadOldest(state) {
  const list = oldest[state], turn = ++list.turn, count = list.count(last);
  list.loaded = { count, time: last.time };
  const answer = count ? await talk(`/v1/queue?linearizable=0&details=1&limit=${Math.min(list.limit, count)}&recipients=1&state=${state}`) : { ok: true, messages: [] };
  if (turn !== list.turn) return;
  const { messages = [] } = answer, isPart = count > messages.length;
  setText($(`${state}-note`), count ? `${counted(count, "message", "messages")}, oldest first: ${list.note}.` : "");
  $(`${state}-all`).hidden = !isPart;
  const rows = messages.map((message) => mailRow(message, { time: message.arrival_time, recipient: message.recipients[0]?.address, reply: message.last_reply, open: () => openStory(message.id) }));
  const none = !answer.ok ? ["This list is not available", errorOf(answer)] : answer.next ? ["The queue is long", "“Show all” searches it."] : list.none;
  redraw(`${state}-rows`, rows.length ? rows : [emptyRow(MAIL_COLUMNS, ...none)]);
  if (state === "held") offerHeld(messages);
}
// Held mail changes rarely, and may lie at the end of a long queue: it is read again when its count changes, or after a while.
const HELD_EVERY_S = 30;
async function loadQueue(isChanged = false) {
  if (!last || search) return;
  const { loaded } = oldest.held, isStale = isChanged || loaded?.count !== last.queue.held || last.time - loaded.time > HELD_EVERY_S;
  await Promise.all([loadOldest("waiting"), isStale && loadOldest("held")]);
}
// No list may say "no mail" under a count that is not 0, or the reverse.
function followQueue(view) {
  if (Object.values(oldest).some((list) => !list.loaded || !list.loaded.count !== !list.count(view))) loadQueue();
}

// ---- who sends most ----
async function loadSenders() {
  const answer = await talk("/v1/senders");
  setText($("senders-note"), answer.messages ? `Of ${counted(answer.messages, "message", "messages")} since ${moment(answer.since)}. A stolen account shows here first.` : "");
  const mailOf = ({ user, client }) => searchUrl({ ...(user ? { user } : { client }), within: 3600 });
  const rows = (answer.senders || []).map((one) => el("tr", {},
    cell("", { class: "long" }, el("span", {}, el("a", { href: mailOf(one), title: "Find its mail" }, isolated(one.user || one.client)), " ", el("small", {}, one.user ? `last from ${one.client}` : "no login"))),
    cell("Last sender", { class: "long" }, senderOf(one)), cell("Messages", { class: "num" }, whole(one.messages)), cell("Recipients", { class: "num" }, whole(one.recipients))));
  redraw("sender-rows", listedRows(answer, rows, { columns: 4, none: ["Nobody has sent mail in the last hour"] }));
}

$("search-form").addEventListener("submit", (event) => { event.preventDefault(); go(searchUrl(formQuery())); });
$("search-more").addEventListener("click", continueSearch);
document.querySelector("[data-panel=mail]").addEventListener("click", ({ target }) => {
  const isPlain = !target.closest("button, .tick") && getSelection().isCollapsed;
  if (isPlain) target.closest("tbody tr")?.querySelector(".when button")?.click();  // all of a row opens its story
});
panels.mail = { show: showMail, follow: followQueue };
panels["mail/senders"] = { show: loadSenders };
poll("mail", loadQueue, QUEUE_EVERY_MS);
poll("mail/senders", loadSenders, SENDERS_EVERY_MS);
