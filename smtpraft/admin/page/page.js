// The view Status with its headline, and the polling that keeps the page current. The node decides what is a trouble.

const RETRY_MS = 700;
const OVERVIEW_EVERY_MS = 1000;
const HIDDEN_OVERVIEW_EVERY_MS = 5000;  // a hidden tab shows only the headline, in its title
const SILENCE_MS = 4000;
const NO_ANSWER = "this node does not answer";
const TONES = { ok: "good", warning: "warn", critical: "bad", notice: "note" };
const BUTTONS_IN_LINE_MAX = 2;  // more remedies than this stand with the advice
// The first detail of these troubles says why, and gives no advice.
const REASON_AFTER_SERVER = ["store", "relay", "refusals", "logins"];  // "SERVER, from NODES: REASON"
const REASON_ALONE = ["ageing", "kept", "node", "suspended", "filter"];

let last = null;  // the latest overview
let lastEvent = 0;
let receivedAt = 0;
let running = false;

function drawHeadline(tone, text) {
  $("verdict").className = tone;
  setText($("verdict"), text);
  $("banner").className = `banner ${tone}`;
  setText($("banner"), text);
  drawTitle();
}
function drawHealth({ health, cluster, nodes, time, last_backup: lastBackup }) {
  drawHeadline(TONES[health.level], health.level === "ok" ? "Healthy" : health.headline);
  const answering = nodes.length === 1 ? "One node, alone" : cluster.up === nodes.length ? `All ${nodes.length} nodes answer` : `${cluster.up} of ${nodes.length} nodes answer`;
  const leader = cluster.leader_id ? [el("b", {}, cluster.leader_id), cluster.leader_since ? ` has led for ${span(time - cluster.leader_since).replaceAll(" ", "\u00a0")}` : " leads"] : ["there is no leader"];
  const backup = lastBackup ? [` The last backup is ${span(time - lastBackup).replaceAll(" ", "\u00a0")} old.`] : [];
  redraw("leads", [el("span", {}, answering, "; ", ...leader, ".", ...backup)]);
  drawTroubles("troubles", health.troubles, health.troubles.length === 1);
  drawTroubles("notices", health.notices, false);
}

// ---- troubles ----
// `isHeadline`: the list has only the trouble whose title stands above it.
function drawTroubles(id, troubles, isHeadline) {
  const unfolded = new Set([...$(id).querySelectorAll("li:has(> details[open])")].map((item) => item.dataset.key));
  redraw(id, troubles.map((trouble, place) => {
    // A title changes with its numbers, so a trouble is known by its kind, and its place among that kind.
    const key = `${trouble.kind} ${troubles.slice(0, place).filter((other) => other.kind === trouble.kind).length}`;
    return troubleItem(trouble, { key, isUnfolded: unfolded.has(key), isHeadline });
  }));
}
// One line, with the links to its mail and its buttons. The details and the advice unfold.
function troubleItem(trouble, { key, isUnfolded, isHeadline }) {
  const { level, kind, title, details, remedy, actions, mail_states: states = [] } = trouble, reason = reasonOf(trouble);
  // With its request in an attribute, a button is replaced when that changes.
  const buttons = (may("operate") ? actions : []).map((action) => button({ "data-request": JSON.stringify(action.body) }, action.label, () => askToRemedy(action)));
  const domain = actions.length === 1 && domainOfDestination(actions[0].body.destination ?? "");
  const links = states.map((state) => el("a", { class: "more", href: mailUrl({ state, ...mailTo(domain) }) }, `Show the ${state} mail`));
  const fitInLine = buttons.length <= BUTTONS_IN_LINE_MAX;
  return el("li", { class: TONES[level], "data-kind": kind, "data-key": key },
    el("details", { open: isUnfolded ? "" : null },
      el("summary", { title: "Why, and what to do" }, isHeadline && reason ? null : el("b", {}, title), reason ? el("span", { class: "reason" }, isolated(reason)) : null),
      ...details.map((line) => el("p", {}, isolated(line.replace(/^mx:(?:#([\w-]+))?(?=, from )/, (_, source) => `The servers of other domains${source ? `, for the source ${source}` : ""}`)))),
      el("p", { class: "remedy" }, el("b", {}, may("operate") ? "What to do: " : "What an operator can do: "), ...withCode(remedy)),
      fitInLine ? null : el("div", { class: "remedies" }, ...buttons)),
    el("div", { class: "remedies" }, ...links, ...(fitInLine ? buttons : [])));
}
function reasonOf({ kind, details: [first = ""] }) {
  if (REASON_AFTER_SERVER.includes(kind)) return first.replace(/^.*?, from [^:]+: /, "");
  return REASON_ALONE.includes(kind) ? first : "";
}
function askToRemedy({ label, effect, path, body }) {
  askToChange({
    title: `${label}?`, note: effect, button: label, run: () => talk(path, path.startsWith("/v1/config") ? { ...body, author: AUTHOR } : body),
    done: (answer) => {
      const left = [answer.problem, answer.needs_restart?.length && `A restart is needed for ${answer.needs_restart.join(", ")}.`].filter(Boolean);
      return [...left.map((text) => el("p", {}, isolated(text))), ...remarksOf(answer)];
    },
    after: loadEvents,
  });
}
function drawStatus(view) {
  takeLiveChart(view.history);
  drawTiles(view); drawDestinations(view); drawNodes(view); drawRaft(view);
  if (chosenPeriod() === "live") drawCharts();
}
panels.status = { show: () => { loadCharts(); loadEvents(); }, follow: drawStatus };
poll("status", loadCharts, CHARTS_EVERY_MS);
poll("status", loadEvents, EVENTS_EVERY_MS);

// ---- the footer ----
// A link cannot carry the token, so the page fetches the metrics itself.
async function showMetrics() {
  const answer = await fetch("/metrics", { headers: credentials(), cache: "no-store" }).catch(() => null);
  const text = answer?.ok ? await answer.text() : "";
  showInDialog({
    title: "Metrics of this node", note: text ? "Prometheus reads them at /metrics." : `They are not available: ${answer ? `HTTP ${answer.status}` : NO_ANSWER}.`,
    shown: text ? [el("pre", { id: "metrics-text", tabindex: 0 }, text)] : [],
  });
}
$("metrics").addEventListener("click", showMetrics);

// ---- keeping the page current ----
// The page polls, and holds no stream: a browser opens only six connections to a node, for all of its tabs together.
function live(on, text) {
  $("live").className = `live ${on ? "on" : "off"}`;
  setText($("live").lastElementChild, on ? `live from ${text}` : "not connected");
  document.querySelector("main").classList.toggle("old", !on);
  if (on) return;
  // The displayed data is stale, so none of it may look healthy.
  drawHeadline("bad", last && text === NO_ANSWER ? `Not known: ${last.node_id} has not answered since ${clock(last.time)}` : `Not known: ${text}`);
  const links = (last ? last.nodes : []).map(nodeLink).filter(Boolean);
  redraw("leads", links.length ? [el("span", {}, "Ask another node:", ...links.flatMap((link) => [" ", link]))] : []);
  redraw("troubles", []);
  redraw("notices", []);
}
function received(name, data, id) {
  receivedAt = Date.now();
  if (id) lastEvent = Number(id);
  if (name === "cluster") takeRaftEvent(data);
  if (name !== "overview") return;
  last = data;
  setText($("version"), `smtpraft ${last.version}`);
  drawHealth(last);
  panels[shownPanel]?.follow?.(last);
  live(true, last.node_id);
}
// Asks for the overview and the new events. Returns the pause before the next request, or null if a token is needed.
async function askNode() {
  const controller = new AbortController();
  receivedAt = Date.now();
  const guard = setInterval(() => { if (Date.now() - receivedAt > SILENCE_MS) controller.abort(); }, 500);
  try {
    const sent = token, options = { headers: credentials(), cache: "no-store", signal: controller.signal };
    let answer = caller && $("live").classList.contains("on") ? null : await fetch("/v1/whoami", options);
    if (answer?.ok && !takeCaller(await answer.json())) return null;
    if (!answer || answer.ok) answer = await fetch(`/v1/events?topics=cluster,overview&follow=0&after=${lastEvent}`, options);
    if (answer.status === 401) { unauthorized(sent); return token ? RETRY_MS : null; }
    if (!answer.ok) { live(false, errorOf({ ...(await answer.json().catch(() => ({}))), status: answer.status })); return RETRY_MS; }
    const before = last;
    await readEvents(answer);
    if (last !== before) return document.hidden ? HIDDEN_OVERVIEW_EVERY_MS : OVERVIEW_EVERY_MS;
  } catch { /* the connection was lost; reported below */ } finally { clearInterval(guard); }
  live(false, NO_ANSWER);
  return RETRY_MS;
}
async function readEvents(answer) {
  for (const block of (await answer.text()).split("\n\n")) {
    const fields = Object.fromEntries(block.split("\n").map((line) => [line.slice(0, line.indexOf(": ")), line.slice(line.indexOf(": ") + 2)]));
    if (fields.data) received(fields.event, JSON.parse(fields.data), fields.id);
  }
}
// A tab that is shown again does not wait for the end of its pause.
function pauseFor(pauseMs) {
  return new Promise((resolve) => {
    const end = () => { clearTimeout(timer); document.removeEventListener("visibilitychange", end); resolve(); };
    const timer = setTimeout(end, pauseMs);
    document.addEventListener("visibilitychange", end);
  });
}
async function run() {
  running = true;
  for (let pauseMs = await askNode(); pauseMs !== null; pauseMs = await askNode()) await pauseFor(pauseMs);
  running = false;
  live(false, "a token is needed");
}
takeLoginLink("");
addEventListener("DOMContentLoaded", run);  // /people.js has added its panels by then
