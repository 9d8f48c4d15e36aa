// Shows the part of the page that the URL names: `#mail`, `#mail/blocks`, `#mail?q=…`. A URL never changes anything.
// A view has one panel, or several with tabs. Only the panel that is shown asks the node for its data.

// By path: `show(query)` is called when the panel's URL is opened, and `follow(overview)` about once a second.
const panels = {};
let shownPanel = "";

const viewOf = (path) => path.split("/")[0];
const neededFor = (panel) => panel.dataset.needs || "read";

// Returns the panel that a path names. A view's name stands for the first of its panels that the role may see.
function panelAt(path) {
  const all = [...document.querySelectorAll("[data-panel]:not([data-panel=denied])")];
  const named = all.filter(({ dataset }) => dataset.panel === path || viewOf(dataset.panel) === path);
  return named.find((panel) => may(neededFor(panel))) ?? named[0] ?? all[0];
}
function showPanel() {
  const [, path, query] = /^#?([^?]*)(?:\?(.*))?$/s.exec(location.hash), wanted = panelAt(path);
  shownPanel = !caller ? "" : may(neededFor(wanted)) ? wanted.dataset.panel : "denied";
  setText($("denied-note"), `This part of the page needs the role ${neededFor(wanted)}, and yours is ${caller?.role}.`);
  for (const part of document.querySelectorAll("[data-view]")) part.hidden = part.dataset.view !== viewOf(shownPanel);
  for (const part of document.querySelectorAll("[data-panel]")) part.hidden = part.dataset.panel !== shownPanel;
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#${link.closest("#views") ? viewOf(shownPanel) : shownPanel}` ? "page" : null;
  drawTitle();
  panels[shownPanel]?.show?.(query === undefined ? null : new URLSearchParams(query));
  if (last) panels[shownPanel]?.follow?.(last);
}
// Beside Status, a banner carries the headline of a trouble.
function drawTitle() {
  const hasTrouble = $("verdict").matches(".warn, .bad"), view = document.querySelector("#views [aria-current]");
  $("banner").hidden = !hasTrouble || shownPanel === "status";
  document.title = [hasTrouble && `⚠ ${$("verdict").textContent}`, view?.textContent, "smtpraft"].filter(Boolean).join(" · ");
}
// Goes to `hash`, and shows it anew if that is the URL already.
function go(hash) {
  if (hash !== location.hash) history.pushState(null, "", hash);
  showPanel();
}
// Returns the URL of a panel. Empty values of `query` are left out.
function panelUrl(panel, query) {
  const given = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return given ? `#${panel}?${given.replaceAll("%40", "@")}` : `#${panel}`;
}
const mailUrl = (query) => panelUrl("mail", query);

// Repeats `load` while the page is live, and the panel in sight. The pause begins when the previous request has ended.
function poll(panel, load, pauseMs) {
  setTimeout(async () => {
    try { if (caller && panel === shownPanel && !document.hidden && $("live").classList.contains("on")) await load(); } finally { poll(panel, load, pauseMs); }
  }, pauseMs);
}

addEventListener("hashchange", ({ oldURL }) => {
  if (takeLoginLink(new URL(oldURL).hash)) { location.reload(); return; }
  for (const id of ["change", "message"]) $(id).close();
  showPanel();
});
$("skip").addEventListener("click", () => document.querySelector("main").focus());
