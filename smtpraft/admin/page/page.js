// The view Status with its headline, and the event stream that keeps the page current. The node decides what is a trouble.

const RETRY_MS = 700;
const SILENCE_MS = 4000;
const NO_ANSWER = "this node does not answer";
const TONES = { ok: "good", warning: "warn", critical: "bad", notice: "note" };
const MAIL_WAITS = ["store", "relay", "ageing", "restored"];  // the kinds of trouble that link to the waiting mail

let last = null;  // the latest overview
let lastEvent = 0;
let receivedAt = 0;
let running = false;

// The figures stand outside the heading, or a screen reader would announce them every second.
function drawHeadline(tone, text, figures = "") {
  $("verdict").className = tone;
  setText($("verdict"), text);
  setText($("figures"), figures);
  $("banner").className = `banner ${tone}`;
  setText($("banner"), text);
  drawTitle();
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
  const buttons = (may("operate") ? actions : []).map((action) => button({ "data-request": JSON.stringify(action.body) }, action.label, () => askToRemedy(action)));
  if (MAIL_WAITS.includes(kind) && waitingIn(last)) buttons.push(el("a", { class: "more", href: "#mail" }, "Show the waiting mail"));
  return el("li", { class: TONES[level], "data-kind": kind }, hasTitle ? el("h2", {}, title) : null, ...details.map((line) => el("p", {}, isolated(line))),
    el("p", { class: "remedy" }, ...withCode(remedy)), buttons.length ? el("div", { class: "remedies" }, ...buttons) : null);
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
  drawMostMail(view); drawTiles(view); drawNodes(view); drawRaft(view); drawQueue(view);
  if (chosenPeriod() === "live") drawCharts();
}
panels.status = { show: () => { loadCharts(); loadEvents(); }, follow: drawStatus };
poll("status", loadCharts, CHARTS_EVERY_MS);
poll("status", loadEvents, EVENTS_EVERY_MS);

// ---- the event stream ----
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
// Follows the stream until it ends. Returns false if a token is needed.
async function listen() {
  const controller = new AbortController();
  const guard = setInterval(() => { if (Date.now() - receivedAt > SILENCE_MS) controller.abort(); }, 500);
  try {
    const sent = token, options = { headers: credentials(), cache: "no-store", signal: controller.signal };
    let answer = await fetch("/v1/whoami", options);
    if (answer.ok) {
      if (!takeCaller(await answer.json())) return false;
      answer = await fetch(`/v1/events?topics=cluster,overview&after=${lastEvent}`, options);
    }
    if (answer.status === 401) { unauthorized(sent); return Boolean(token); }
    if (!answer.ok) { live(false, errorOf({ ...(await answer.json().catch(() => ({}))), status: answer.status })); return true; }
    receivedAt = Date.now();
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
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
  return true;
}
async function run() {
  running = true;
  for (;;) {
    receivedAt = Date.now();
    if (!await listen()) break;
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
  running = false;
  live(false, "a token is needed");
}
takeLoginLink("");
addEventListener("DOMContentLoaded", run);  // /people.js has added its panels by then
