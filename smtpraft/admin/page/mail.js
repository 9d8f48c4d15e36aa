// The view Mail: the search form, and the list of the mail that the URL asks for, newest first.
// Without a text in the search box, the states of the queue are listed by /v1/queue. All else is listed by /v1/search.

const MAIL_EVERY_MS = 3000;
const RECENT_EVERY_MS = 10000;  // a search asks all nodes
const MAIL_PAUSE_FACTOR = 10;  // a filter may read the whole queue: the pause is at least so many times as long as that
const QUEUE_ROWS = 25;
const QUARANTINE_COUNTED_QUEUE_MAX = 50000;  // counting reads the whole queue: beyond this size, only the open tab counts
const LIST_OLD_MS = 15000;  // a list that was not renewed for so long says when it was read
// The states that /v1/queue can list, each with the state that includes it.
const QUEUE_STATES = { waiting: "waiting", queued: "waiting", deferred: "waiting", held: "held", quarantined: "held", kept: "held", poison: "held" };
const MAIL_TABS = { "": "All", waiting: "Waiting", held: "Held", quarantined: "Quarantined", returned: "Returned", refused: "Refused" };
const NO_MAIL = {
  "": ["No mail yet", "Each message appears here, whichever node has accepted or refused it."],
  waiting: ["No mail is waiting", "Mail that cannot be delivered at once appears here."],
  held: ["No mail is held", "Mail that waits for a release appears here."],
  quarantined: ["The quarantine is empty", "Mail that a rule or filter has quarantined appears here."],
};
const CONDITION_NAMES = { sender: "Envelope sender", recipient: "Recipient", domain: "From or to", user: "Login", client: "Client", destination: "Destination", message_id: "Message-ID", since: "Since", until: "Until", state: "State" };
const DESTINATION_NEEDS_QUEUE = "Only waiting and held mail has a destination. Choose one of those states and empty the search box, or remove the destination.";
const URL_CONDITIONS = ["message_id", "since", "until"];  // the form has no field for these

// The list that is shown. `asked` is its URL's query, `text` that of the search box, and `filter` has the other conditions
// but `state`, as /v1/queue names them. `totals` counts the queued mail that matches `filter`, by state.
// `url` is its entry in the browser's history, once a story was opened from a row.
// `pages` has those that were read, each as `{ items, answer, readAt }`. The list itself has these fields of the shown `page`.
// Invariant: each of `pages` continues the one before it.
let mailList = null;
const drawMailPager = makePager("mail-pager", { turnTo: turnMailPage, canJump: false });

const waitingIn = (queue) => queue.queued + queue.deferred;
const mailOn = (pages) => pages.flatMap((page) => page.items);
const hasFilter = (list) => Object.keys(list.filter).length > 0;
const withState = (filter, state) => (state ? { ...filter, state } : filter);
const conditionText = (name, value) => `${CONDITION_NAMES[name]} ${["since", "until"].includes(name) && Number(value) ? moment(Number(value)) : value}`;

// ---- the URL and the form ----
const formConditions = () => Object.fromEntries([...new FormData($("search-form"))].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value));

function showMail(query) {
  if (isBackFromStory()) return;
  const form = $("search-form");
  for (const field of form.elements) if (field.name) field.value = query?.get(field.name) ?? "";
  for (const choice of form.querySelectorAll("select")) choice.selectedIndex = Math.max(0, choice.selectedIndex);
  startSearch(Object.fromEntries(URL_CONDITIONS.filter((name) => query?.get(name)).map((name) => [name, query.get(name)])));
  if (query?.get("id")) openStory(query.get("id"), query.get("about"));
}
function startSearch(more = {}) {
  isAtClosedStory = false;
  const asked = { ...formConditions(), ...more };
  if (asked.destination && !asked.q) asked.state ??= "waiting";
  const { q: text = "", state = "", within, ...filter } = asked;
  if (within) filter.since = Math.floor((last ? last.time : Date.now() / 1000) - within);
  mailList = { asked, text, state, filter, isQueue: !text && state in QUEUE_STATES, pages: [], page: 1, items: [], answer: null, totals: {}, chosen: new Set(), turn: 0 };
  setText($("mail-outcome"), "");
  setText($("search-status"), mailList.isQueue ? "Reading the queue…" : "Asking all nodes…");
  drawMailList();
  return loadMailList();
}

// ---- loading ----
// Reads a page anew and shows it. The later pages are forgotten.
async function loadMailList(page = mailList.page) {
  const list = mailList, turn = ++list.turn, began = performance.now(), isCurrent = () => list === mailList && turn === list.turn;
  list.reloadAt = Infinity;
  const earlier = list.pages.slice(0, page - 1), after = earlier.at(-1)?.answer.next ?? "";
  const beside = page > list.page ? null : Promise.all([loadTotals(list), loadLogin(list)]);
  const answer = await (list.isQueue ? queuePage(list, after) : searchPage(list, after));
  if (!isCurrent()) return;
  if (answer.ok) {
    list.pages = [...earlier, { items: answer.items, answer, readAt: Date.now() }];
    Object.assign(list, list.pages.at(-1), { page });
  }
  list.error = answer.ok ? "" : errorOf(answer);
  drawMailList();
  await beside;
  if (!isCurrent()) return;
  drawMailList();
  const pauseMs = list.isQueue ? 0 : RECENT_EVERY_MS;
  list.reloadAt = performance.now() + Math.max(pauseMs, (performance.now() - began) * MAIL_PAUSE_FACTOR);
}
// A page that was read is shown as it was, so that a selection can span several pages.
async function turnMailPage(page) {
  const list = mailList;
  if (page > list.pages.length) { await loadMailList(list.pages.length + 1); return; }
  list.turn++;  // an answer that is in flight is for another page
  Object.assign(list, list.pages[page - 1], { page, error: "", reloadAt: 0 });
  drawMailList();
}
async function queuePage({ filter, state }, after) {
  const answer = await talk(`/v1/queue?${new URLSearchParams({ ...filter, state, after, order: "newest", limit: QUEUE_ROWS, recipients: 0, details: 1, groups: 1, linearizable: 0 })}`);
  return { ...answer, items: answer.messages?.map(fromQueue) };
}
async function searchPage({ filter, state, text }, after) {
  if (filter.destination) return { ok: false, error: DESTINATION_NEEDS_QUEUE };
  const answer = await talk(`/v1/search?${new URLSearchParams({ q: text, ...withState(filter, state), after })}`);
  return { ...answer, items: await Promise.all((answer.results || []).map(withHoldReason)) };
}
async function withHoldReason(result) {
  return result.state === "held" ? { ...result, ...holdFacts(await talk(`/v1/queue/${result.id}?linearizable=0`)) } : result;
}
// The overview counts all waiting and all held mail. Other counts must be asked for.
async function loadTotals(list) {
  if (list.text) return;
  const states = new Set(hasFilter(list) ? ["waiting", "held"] : []);
  if (list.isQueue && QUEUE_STATES[list.state] !== list.state) states.add(list.state);
  if (!last || waitingIn(last.queue) + last.queue.held <= QUARANTINE_COUNTED_QUEUE_MAX) states.add("quarantined");
  const totals = {};
  for (const state of states) {
    const { total } = await talk(`/v1/queue?${new URLSearchParams({ ...list.filter, state, total: 1, limit: 1, recipients: 0, linearizable: 0 })}`);
    totals[state] = total;
  }
  list.totals = totals;
}
// Returns how many queued messages match the list's filter and `state`; undefined if that is not known.
function totalOf(list, state) {
  if (list.text) return undefined;
  if (!state) return list.totals.waiting + list.totals.held || undefined;
  if (hasFilter(list) || QUEUE_STATES[state] !== state) return list.totals[state];
  return last ? (state === "held" ? last.queue.held : waitingIn(last.queue)) : undefined;
}
// The queue, the recent mail and a search with queued mail renew themselves, but not under the hands of somebody who selects.
async function renewMailList() {
  const list = mailList, isLive = list && (list.isQueue || !Object.keys(list.asked).length || list.items.some(isQueued));
  if (isLive && performance.now() >= list.reloadAt && !list.chosen.size && !document.querySelector("dialog[open]")) await loadMailList();
}
// Takes a newer state of one message, from a story that is about the same recipients as its row.
function replaceResult(result) {
  const place = mailList.isQueue ? -1 : mailList.items.findIndex((one) => one.id === result.id && one.about === result.about);
  if (place >= 0) { mailList.items[place] = result; drawMailList(); }
}

// ---- drawing ----
function drawMailList() {
  const list = mailList, { items, answer } = list, next = answer?.next;
  drawMailHead();
  drawLogin(list);
  redraw("search-notes", searchNotes(answer ?? {}).map((text) => el("li", {}, text)));
  drawMailPager(pagerFacts(list));
  $("results").hidden = !answer || (!items.length && Boolean(next));
  const rows = items.map((mail, place) => mailRow(mail, { listedState: list.state, isSelectable: isSelectable(mail), open: () => openStoryOf(mailList.items[place]) }));
  redraw("result-rows", rows.length || !answer ? rows : [emptyRow(MAIL_COLUMNS, ...noMailText(list))]);
  drawSelection();
}
function pagerFacts(list) {
  const { pages, page, items } = list, hasUnread = Boolean(pages.at(-1)?.answer.next);
  const pageCount = Math.max(1, pages.length + (hasUnread ? 1 : 0));
  return { page, pageCount, skipped: mailOn(pages.slice(0, page - 1)).length, count: items.length, total: hasUnread ? undefined : mailOn(pages).length };
}
// The tabs, the conditions and the count: what follows the overview.
function drawMailHead() {
  const list = mailList, { asked, filter, state } = list;
  const tabs = Object.entries({ ...MAIL_TABS, [state]: MAIL_TABS[state] ?? stateLabel(state) });
  redraw("mail-states", tabs.map(([name, label]) => {
    const count = name in QUEUE_STATES && totalOf(list, name);
    return el("a", { href: mailUrl({ ...asked, state: name, destination: name in QUEUE_STATES && asked.destination }), "aria-current": name === state ? "true" : null }, label, count ? el("b", {}, whole(count)) : null);
  }));
  redraw("mail-conditions", Object.entries(filter).map(([name, value]) => {
    const without = mailUrl({ ...asked, [name]: "", ...(name === "since" ? { within: "" } : {}) }), text = conditionText(name, value);
    return el("li", {}, isolated(text), el("a", { href: without, title: "Remove this condition", "aria-label": `Remove the condition ${text}` }, "✕"));
  }));
  $("mail-clear").hidden = !list.text && !hasFilter(list);
  $("search-status").className = list.error ? "wrong" : "soft";
  if (list.error || list.answer) setText($("search-status"), list.error || countText(list) + ageText(list));
  redraw("destination-names", (last?.destinations ?? []).map(({ name }) => el("option", { value: name })));
  drawMailActions();
}
function stateLabel(state) {
  const { text } = [...$("search-form").elements.state.options].find((option) => option.value === state);
  return text[0].toUpperCase() + text.slice(1);
}
function countText(list) {
  const items = mailOn(list.pages), { next, since } = list.pages.at(-1).answer, order = items.length > 1 ? ", newest first" : "";
  const begins = since && !next ? ` The history begins ${day(since)}, ${clock(since)}.` : "";
  if (!items.length) return `${next ? "Nothing found so far." : "Nothing found."}${begins}`;
  if (!Object.keys(list.asked).length) return "Recent mail on all nodes, newest first.";
  if (!list.isQueue) return `${counted(items.length, "result", "results")}${next ? " so far" : ""}${order}.${begins}`;
  const total = next ? Math.max(totalOf(list, list.state) ?? 0, items.length) : items.length;
  const trying = last?.destinations.some((one) => one.suspended) ? "The nodes keep trying, except at suspended destinations." : "The nodes keep trying.";
  return `${messageCount(total)}${order}. ${QUEUE_STATES[list.state] === "held" ? "Held mail waits for a release." : trying}`;
}
const ageText = ({ readAt }) => (Date.now() - readAt > LIST_OLD_MS ? ` As of ${moment(readAt / 1000)}.` : "");
function searchNotes({ unanswered = [], problems = [], gaps = [] }) {
  return [
    ...(unanswered.length ? [`No answer from ${unanswered.join(", ")}: mail that was refused there is missing.`] : []),
    ...problems.map((problem) => `${problem.node}: ${problem.text}${problem.time ? ` (${moment(problem.time)})` : ""}`),
    ...gaps.map((gap) => `There is no history from ${moment(gap.since)} to ${moment(gap.until)}.`),
  ];
}
function noMailText(list) {
  if (mailOn(list.pages).length) return ["No more mail"];
  if (!list.text && !hasFilter(list)) return NO_MAIL[list.state] ?? [`No ${list.state} mail`];
  if (list.state) return [`No ${list.state} mail matches`, "The tab “All” searches the mail of all states."];
  const isPart = /^\p{L}[^@:\s.]*$/u.test(list.text);
  return ["No mail matches", isPart ? "A part of an address finds nothing, nor does a name or a word of a subject. Search for a whole address, as in ann@example.org, a domain, a queue id or a Message-ID." : "Try the recipient’s address, the sender’s domain, or fewer filters."];
}

$("search-form").addEventListener("submit", (event) => { event.preventDefault(); go(mailUrl(formConditions())); });
$("result-rows").addEventListener("click", ({ target }) => {
  const isPlain = !target.closest("button, .tick") && getSelection().isCollapsed;
  if (isPlain) target.closest("tr")?.querySelector(".when button")?.click();  // all of a row opens its story
});
panels.mail = { show: showMail, follow: drawMailHead };
poll("mail", renewMailList, MAIL_EVERY_MS);
