// Builds elements, and formats numbers and times. All text is inserted as text, never as markup, because addresses,
// subjects and replies are untrusted. The node joins this file and the other parts into /page.js; see site.py.
"use strict";

const TYPING_MS = 250;
const PLAIN = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };  // of a field for addresses
// Not `type="email"`: the browser would refuse jörg@example.org.
const ADDRESS_FIELD = { ...PLAIN, inputmode: "email", required: "" };

const $ = (id) => document.getElementById(id);

// Controls that could hide or reorder text are shown as their code. The two joiners belong to some scripts.
const INVISIBLE = /(?![\n\t\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
const visible = (text) => String(text).replace(INVISIBLE, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

function el(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) if (value !== null && value !== undefined) node.setAttribute(key, visible(value));
  node.append(...children.filter((child) => child !== null && child !== undefined).map((child) => (child instanceof Node ? child : visible(child))));
  return node;
}
function svg(name, attributes, text) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  if (text !== undefined) node.textContent = text;
  return node;
}
const fill = (id, nodes) => $(id).replaceChildren(...nodes);

function button(attributes, text, run) {
  const node = el("button", { type: "button", ...attributes }, text);
  node.addEventListener("click", run);
  return node;
}
// Right-to-left letters in a stranger's text must not reorder the text around it.
const isolated = (text) => el("bdi", { dir: "ltr" }, text);
const pill = (tone, text) => el("span", { class: `pill ${tone}` }, text);
const cell = (label, attributes, ...content) => el("td", { "data-label": label, ...attributes }, ...content);
const noteRow = (columns, text) => el("tr", {}, el("td", { class: "none", colspan: columns }, text));
const empty = (title, hint) => el("p", { class: "empty" }, el("b", {}, title), hint ? el("span", {}, ...withCode(hint)) : null);
const emptyRow = (columns, title, hint) => el("tr", {}, el("td", { class: "none", colspan: columns }, empty(title, hint)));
// A button in a row. Its label names the row, so `update` replaces it when the row is about something else.
const rowButton = (text, about, run) => button({ class: "quiet", "aria-label": `${text}: ${about}` }, text, run);
const pairs = (facts) => el("dl", { class: "kv" }, ...facts.filter((fact) => fact[1]).flatMap(([name, value]) => [el("dt", {}, name), el("dd", {}, value)]));
// Shows what stands between backticks as code.
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", {}, part) : part));

// The clipboard's API needs HTTPS or localhost. Elsewhere, the browser copies the selection.
function copyable(text, about) {
  const copy = async ({ target }) => {
    getSelection().selectAllChildren(target.previousSibling);
    const isCopied = await navigator.clipboard?.writeText(text).then(() => true, () => false) || document.execCommand("copy");
    setText(target, isCopied ? "Copied" : "Selected");
  };
  return el("p", { class: "copyable" }, el("code", {}, text), button({ class: "quiet", "aria-label": `Copy ${about}: ${text}`, "aria-live": "polite" }, "Copy", copy));
}

// Screen readers announce every write to a live region, so write only changes.
function setText(node, text) {
  if (node.textContent !== visible(text)) node.textContent = visible(text);
}
// Like `fill`, but leaves unchanged elements in place, so that a selection, a click and the keyboard focus survive.
function redraw(id, nodes) {
  const controls = () => [...$(id).querySelectorAll("a, button, input")];
  const focused = document.activeElement, place = controls().indexOf(focused);
  update($(id), nodes);
  if (place < 0 || focused.isConnected) return;
  const drawn = controls(), next = drawn.find((one) => one.isEqualNode(focused)) || drawn[Math.min(place, drawn.length - 1)];
  if (next) next.focus({ preventScroll: true });
}
function update(parent, nodes) {
  nodes.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.hasChildNodes() && old.nodeName !== "BUTTON" && old.cloneNode().isEqualNode(node.cloneNode())) update(old, [...node.childNodes]);
    else old.replaceWith(node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

// If the focused control goes away, the keyboard would start again at the top of the page. The focus then moves to the
// card that had the control.
let focusTrail = [];  // the control outside any dialog that had the focus last, and the parts of the page around it
const canTakeFocus = (node) => node.isConnected && !node.disabled && node.getClientRects().length > 0;

function rescueFocus() {
  const [control, ...around] = focusTrail, focused = document.activeElement;
  if (!control || canTakeFocus(control) || document.querySelector("dialog[open]")) return;
  const part = around.find(canTakeFocus);
  if (!part || (focused !== document.body && canTakeFocus(focused))) return;
  part.tabIndex = -1;
  part.focus({ preventScroll: true });
}
document.querySelector("main").addEventListener("focusin", (event) => {
  focusTrail = event.composedPath().filter((node) => node === event.target || node.matches?.("section.card, [data-panel], main"));
});
new MutationObserver(rescueFocus).observe(document.body, { subtree: true, childList: true, attributeFilter: ["hidden", "disabled", "open"] });

// Calls `load` when the typing in a field pauses.
function whenTyped(id, load) {
  let timer = 0;
  $(id).addEventListener("input", () => { clearTimeout(timer); timer = setTimeout(load, TYPING_MS); });
}

// ---- addresses as people paste them ----
// Returns the address in `Ann <ann@example.org>`, or else the text itself. A quoted name or local part may have any character.
// Another name has no `@`, unless it is the address itself.
const withoutName = (text) => (/^(?:"(?:\\.|[^"\\])*"|[^"<@])*<([^<>]+)>\s*$/.exec(text) ?? /^\s*([^\s<]+)\s*<\1>\s*$/.exec(text))?.[1].trim() ?? text.trim();
// Returns the addresses in a list. Commas, semicolons and lines separate them, and so do spaces outside of a name.
function addresses(text) {
  const entries = text.match(/(?:"(?:\\.|[^"\\\n])*"|[^\n,;])+/g) ?? [];
  return entries.flatMap((entry) => withoutName(entry).match(/(?:"(?:\\.|[^"\\])*"|\S)+/g) ?? []);
}

// ---- number formatting ----
const whole = (n) => Math.round(n).toLocaleString("en").replaceAll(",", "\u202f");
const ms = (n) => (n === null || n === undefined ? "–" : n >= 100 ? whole(n) : String(Number(n.toFixed(n >= 10 ? 1 : 2))));
function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (n >= 1024 && at < units.length - 1) { n /= 1024; at++; }
  return `${n >= 100 || at === 0 ? Math.round(n) : n.toFixed(1)} ${units[at]}`;
}
function span(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  const s = Math.max(0, Math.floor(seconds));
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor(s / 60) % 60} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor(s / 3600) % 24} h`;
}
const clock = (time) => new Date(time * 1000).toLocaleTimeString("en-GB");
const day = (time) => new Date(time * 1000).toLocaleDateString("en-GB", { day: "numeric", month: "short", year: "numeric" });
const moment = (time) => (day(time) === day(Date.now() / 1000) ? clock(time) : `${day(time)}, ${clock(time)}`);
const counted = (count, one, several) => `${whole(count)} ${count === 1 ? one : several}`;
