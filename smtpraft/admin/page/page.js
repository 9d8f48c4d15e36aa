// The headline, and the event stream that keeps the page current. The node decides what is a trouble.

const RETRY_MS = 700;
const SILENCE_MS = 4000;
const NO_ANSWER = "this node does not answer";
const TONES = { ok: "good", warning: "warn", critical: "bad", notice: "note" };
const MAIL_WAITS = ["store", "relay", "ageing", "restored"];  // the kinds of trouble that put the waiting mail first

let last = null;  // the latest overview
let lastEvent = 0;
let receivedAt = 0;
let running = false;

// The figures stand outside the heading, or a screen reader would announce them every second.
function drawHeadline(tone, text, figures = "") {
  $("verdict").className = tone;
  setText($("verdict"), text);
  setText($("figures"), figures);
  document.title = tone === "good" ? "smtpraft" : `⚠ ${$("verdict").textContent} · smtpraft`;
}
function drawHealth({ health, cluster, nodes, time, last_backup: lastBackup }) {
  drawHeadline(TONES[health.level], health.level === "ok" ? "Healthy" : health.headline, health.summary);
  const answering = nodes.length === 1 ? "One node, alone" : cluster.up === nodes.length ? `All ${nodes.length} nodes answer` : `${cluster.up} of ${nodes.length} nodes answer`;
  const leader = cluster.leader_id ? [el("b", {}, cluster.leader_id), cluster.leader_since ? ` has led for ${span(time - cluster.leader_since).replaceAll(" ", "\u00a0")}` : " leads"] : ["there is no leader"];
  const backup = lastBackup ? [` The last backup is ${span(time - lastBackup).replaceAll(" ", "\u00a0")} old.`] : [];
  redraw("leads", [el("span", {}, answering, "; ", ...leader, ".", ...backup)]);
  redraw("troubles", health.troubles.map((trouble, place) => troubleItem(trouble, place > 0)));  // the first title is the headline
  redraw("notices", health.notices.map((notice) => troubleItem(notice, true)));
}
function troubleItem({ level, kind, title, details, remedy, actions }, hasTitle) {
  // With its request in an attribute, a button is replaced when that changes.
  const buttons = (mayOperate ? actions : []).map((action) => button({ class: "act", "data-request": JSON.stringify(action.body) }, action.label, () => askToRemedy(action)));
  return el("li", { class: TONES[level], "data-kind": kind }, hasTitle ? el("h2", {}, title) : null, ...details.map((line) => el("p", {}, isolated(line))),
    el("p", { class: "remedy" }, ...withCode(remedy)), buttons.length ? el("div", { class: "remedies" }, ...buttons) : null);
}
function askToRemedy({ label, effect, path, body }) {
  askToChange({
    title: `${label}?`, note: effect, button: label, run: () => talk(path, path.startsWith("/v1/config") ? { ...body, author: AUTHOR } : body),
    done: (answer) => {
      const left = [answer.problem, answer.needs_restart?.length && `A restart is needed for ${answer.needs_restart.join(", ")}.`].filter(Boolean);
      const remarks = [...left.map((text) => el("p", {}, isolated(text))), ...remarksOf(answer)];
      return remarks.length ? remarks : null;
    },
  });
}
function placeWaiting(view) {
  const isFirst = waitingIn(view) && view.health.troubles.some((trouble) => MAIL_WAITS.includes(trouble.kind));
  const next = $(isFirst ? "search" : "held");
  if ($("waiting").nextElementSibling !== next) next.before($("waiting"));
  $("held").hidden = !view.queue.held;
}
function draw(view) {
  // The lists of messages are polled: none must say "no mail" under a count that is not 0, or the reverse.
  const isStale = !last || !waitingIn(last) !== !waitingIn(view) || !last.queue.held !== !view.queue.held;
  last = view;
  if (isStale) loadQueue();
  followRevision();
  placeWaiting(view);
  setText($("me"), view.node_id);
  setText($("version"), `smtpraft ${view.version}`);
  takeLiveChart(view.history);
  drawHealth(view); drawTiles(view); drawNodes(view); drawRaft(view); drawQueue(view);
  if (chosenPeriod() === "live") drawCharts();
}

// ---- the event stream ----
function live(on, text) {
  $("live").className = `live ${on ? "on" : "off"}`;
  setText($("live").lastElementChild, text);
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
  if (name === "overview") { draw(data); live(true, "live"); }
  else if (name === "cluster") takeRaftEvent(data);
}
async function listen() {
  const controller = new AbortController();
  const guard = setInterval(() => { if (Date.now() - receivedAt > SILENCE_MS) controller.abort(); }, 500);
  try {
    const sent = token;
    const answer = await fetch(`/v1/events?topics=cluster,overview&after=${lastEvent}`, { headers: credentials(), cache: "no-store", signal: controller.signal });
    if (answer.status === 401) { unauthorized(sent); live(false, "a token is needed"); return token ? RETRY_MS : 0; }
    if (!answer.ok) { live(false, `HTTP ${answer.status}`); return RETRY_MS; }
    receivedAt = Date.now();
    learnRole();
    loadCharts();
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
      if (sent !== token && last?.health.troubles.some((trouble) => trouble.kind === "document")) { controller.abort(); return 1; }  // its reason depends on the role
      text += value;
      const blocks = text.split("\n\n");
      text = blocks.pop();
      for (const block of blocks) {
        const fields = Object.fromEntries(block.split("\n").map((line) => [line.slice(0, line.indexOf(": ")), line.slice(line.indexOf(": ") + 2)]));
        if (fields.data) received(fields.event, JSON.parse(fields.data), fields.id);
      }
    }
  } catch { /* the connection was lost; reported below */ } finally { clearInterval(guard); }
  live(false, NO_ANSWER);
  return RETRY_MS;
}
async function run() {
  if (running) return;  // the stream is already open with a read token
  running = true;
  for (;;) {
    receivedAt = Date.now();
    const wait = await listen();
    if (wait === 0) { running = false; return; }
    await new Promise((resolve) => setTimeout(resolve, wait));
  }
}
// Repeats `load` while the page is live and in sight. The pause begins when the previous request has ended.
function repeat(load, pauseMs) {
  setTimeout(async () => {
    try { if (!document.hidden && $("live").classList.contains("on")) await load(); } finally { repeat(load, pauseMs); }
  }, pauseMs);
}
$("login-form").addEventListener("submit", (event) => { event.preventDefault(); tryToken(() => (running ? learnRole() : run())); });
$("login").addEventListener("cancel", (event) => { if (!running) event.preventDefault(); });  // there is nothing to see without a token
$("operate").addEventListener("click", login);
run();
repeat(loadCharts, CHARTS_EVERY_MS);
repeat(loadQueue, QUEUE_EVERY_MS);
repeat(loadEvents, EVENTS_EVERY_MS);
repeat(loadSenders, SENDERS_EVERY_MS);
repeat(() => $("message").open && story.result && isQueued(story.result) && loadStory(), QUEUE_EVERY_MS);
