// The editor of the cluster's document, and its history. Both need the role operate.
// Only the user replaces an edited text: not a refusal, and not a revision that somebody else has saved.

const AUTHOR = "status page";
const DIFF_LINES_MAX = 5000;
let base = null;  // the revision from which the editor's text was made: its number and its text
let newest = null;  // the active revision, with its text
let revisions = [];  // newest first
let fetchedRevision = -1;  // the active revision when it was last fetched; null without a document
let isChecking = false;
let wrongLines = new Set();  // the numbers of the lines that the last check has refused

// A text box turns each line end into a line feed.
const isEdited = () => Boolean(base) && $("document-text").value !== base.text.replace(/\r\n?/g, "\n");

async function followRevision({ revision }) {
  if (revision === fetchedRevision) return;
  fetchedRevision = revision;
  const [active, listed] = revision ? await Promise.all([talk(`/v1/config/revisions/${revision}?linearizable=0`), talk("/v1/config/history?linearizable=0")]) : [];
  if (revision !== fetchedRevision) return;
  const failed = revision && [active, listed].find((answer) => !answer.ok);
  setText($("document-problem"), failed ? errorOf(failed) : "");
  if (failed) { fetchedRevision = -1; return; }
  $("no-document").hidden = Boolean(revision);
  $("document-parts").hidden = !revision && !isEdited();
  if (!revision) return;
  newest = active;
  revisions = listed.revisions;
  if (base && base.revision > revision) return;  // this tab has just saved a later one
  if (!isEdited() || $("document-text").value === newest.text) startFrom(newest);
  drawEditor();
  drawRevisions();
}
function startFrom(revision) {
  base = revision;
  if ($("document-text").value !== revision.text) $("document-text").value = revision.text;
  drawProblems("");
  drawEditor();
}
function drawEditor() {
  drawLineNumbers();
  const isBehind = newest.revision > base.revision;
  setText($("document-note"), isChecking ? "All nodes check the text…" : isEdited() ? `Revision ${base.revision}, with changes that are not saved.` : `Revision ${base.revision}. These settings apply to all nodes.`);
  $("document-discard").disabled = !isEdited() && !isBehind;
  $("document-review").disabled = !isEdited() || isBehind;  // the notice of the conflict has the button then
  $("document-conflict").hidden = !isBehind;
  redraw("document-conflict", isBehind ? conflictNotice() : []);
}
function conflictNotice() {
  const { revision, author, diff } = newest, isNext = revision === base.revision + 1;
  return [
    el("p", {}, el("b", {}, isolated(author || "Somebody else"), ` has saved revision ${revision} while you were editing.`), " Your text is kept below, and is not saved."),
    isNext && diff ? diffOf(diff) : el("p", {}, `The history shows what has changed since revision ${base.revision}.`),
    el("p", {}, "Your text lacks those changes. To keep them, copy them into your text first."),
    button({ "data-revision": revision }, `Replace revision ${revision} with my text…`, () => review(newest)),
  ];
}

// ---- line numbers ----
function drawLineNumbers() {
  const count = $("document-text").value.split("\n").length, parts = [""];
  for (let line = 1; line <= count; line++) {
    if (wrongLines.has(line)) parts.push(el("mark", {}, line), "\n");
    else parts[parts.length - 1] += `${line}\n`;
  }
  redraw("line-numbers", parts.map((part) => (part instanceof Node ? part : new Text(part))));
  scrollLineNumbers();
}
function scrollLineNumbers() {
  $("line-numbers").scrollTop = $("document-text").scrollTop;
}
// Shows why the text was refused. Each `document:LINE` in the reason becomes a button that selects the line.
function drawProblems(reason) {
  const parts = reason.split(/\bdocument:(\d{1,7})(?=:)/);  // every second part is a number
  wrongLines = new Set(parts.filter((_, at) => at % 2).map(Number));
  fill("document-error", reason ? parts.map((part, at) => (at % 2 ? button({ class: "link" }, `Line ${part}`, () => selectLine(Number(part))) : visible(part))) : []);
  drawLineNumbers();
}
function selectLine(line) {
  const box = $("document-text"), lines = box.value.split("\n");
  const start = lines.slice(0, line - 1).reduce((offset, text) => offset + text.length + 1, 0);
  box.focus();
  box.setSelectionRange(start, start + (lines[line - 1]?.length ?? 0));
  box.scrollTo(0, (line - 0.5) * parseFloat(getComputedStyle(box).lineHeight) - box.clientHeight / 2);
}

// ---- saving ----
// Draws the hunks of a unified diff.
function diffOf(diff) {
  const lines = diff.split("\n").slice(0, -1), more = lines.length - DIFF_LINES_MAX;
  const drawn = lines.slice(0, DIFF_LINES_MAX).map((line) => (line[0] === "@" ? el("small", {}, `From line ${/\+(\d+)/.exec(line)[1]}`) : el({ "-": "del", "+": "ins" }[line[0]] || "span", {}, line)));
  return el("pre", { class: "diff", tabindex: 0, role: "region", "aria-label": "The lines that are removed and added" }, ...drawn, more > 0 ? el("small", {}, `… and ${whole(more)} more lines`) : null);
}

// What is left to say about a change of the document.
const remarksOf = ({ warnings = [], behind = [] }) => [...warnings, ...(behind.length ? [`Not in use yet on ${behind.join(", ")}.`] : [])].map((text) => el("p", { class: "callout" }, ...withCode(text)));
const keepingText = (answer) => (answer.code === "conflict" ? { ...answer, error: "Somebody else has saved the document first, so nothing was saved. Your text is kept." } : answer);

// Has the nodes check the text as the successor of the revision `replaced`, and asks to save it.
async function review(replaced) {
  if (isChecking) return;
  const request = { text: $("document-text").value, expected: replaced.revision, author: AUTHOR };
  isChecking = true;
  drawEditor();
  const tried = keepingText(await talk("/v1/config", { ...request, dry_run: true }));
  isChecking = false;
  drawEditor();
  drawProblems(tried.ok ? "" : errorOf(tried));
  if (tried.ok && caller) askToSave(request, tried);
}
// Saves exactly the text that was compared, and only on top of the revision that it was compared with.
function askToSave(request, tried) {
  const isOverwrite = request.expected !== base.revision;
  const warning = el("p", { class: "callout" }, `Your text began as revision ${base.revision}. Saving it undoes each later change that it lacks.`);
  askToChange({
    title: isOverwrite ? `Replace revision ${request.expected} with your text?` : "Save these changes?", button: isOverwrite ? "Replace" : "Save",
    note: tried.changed.length ? `They change ${tried.changed.join(", ")}, on all nodes.` : "No setting gets another value.",
    shown: [...(isOverwrite ? [warning] : []), diffOf(tried.diff ?? ""), ...remarksOf(tried)], fields: [{ name: "summary", label: "Why, for the history", placeholder: "optional", maxlength: 200, autocomplete: "off" }],
    run: async ({ summary }) => keepingText(await talk("/v1/config", { ...request, summary })),
    done: (answer) => remarksOf({ behind: answer.behind }),
    after: (saved) => { base = { revision: saved.revision, text: request.text }; drawEditor(); },
  });
}
function askToDiscard() {
  askToChange({ title: "Discard your changes?", note: `The editor then shows revision ${newest.revision}.`, button: "Discard", run: () => ({ ok: true }), after: () => startFrom(newest) });
}

// ---- the history ----
function drawRevisions() {
  redraw("revision-rows", revisions.map(({ revision, adopted, time, author, summary }) => el("li", {},
    el("p", {}, adopted ? button({ class: "link" }, `Revision ${revision}`, () => showRevision(revision)) : `Revision ${revision}`, " ", revision === newest.revision ? pill("good", "active") : null),
    el("p", {}, isolated(summary)), el("p", { class: "soft" }, moment(time), author ? ", by " : "", isolated(author)))));
}
async function showRevision(revision) {
  const found = await talk(`/v1/config/revisions/${revision}?linearizable=0`), expected = newest.revision;
  setText($("document-problem"), found.ok ? "" : errorOf(found));
  if (!found.ok) return;
  const text = el("details", found.diff ? {} : { open: "" }, el("summary", {}, "Its whole text"), el("pre", { id: "revision-text", tabindex: 0 }, found.text.replaceAll("\r\n", "\n")));
  askToChange({
    title: `Revision ${revision}`, note: found.summary, button: "Go back to this revision…", shown: [...(found.diff ? [diffOf(found.diff)] : []), text],
    run: async () => {
      const request = { revision, expected, author: AUTHOR }, tried = await talk("/v1/config/undo", { ...request, dry_run: true });
      if (tried.ok && $("change").open) askToGoBack(request, tried);
      return tried;
    },
  });
  if (revision !== expected) return;
  $("change-do").hidden = true;
  setText($("change-cancel"), "Close");
}
function askToGoBack(request, tried) {
  askToChange({
    title: `Go back to revision ${request.revision}?`, note: "Its text becomes a new revision, on all nodes. Keys and passwords stay as they are.", button: "Go back",
    shown: [diffOf(tried.diff ?? ""), ...remarksOf(tried)],
    run: () => talk("/v1/config/undo", request), done: (answer) => [el("p", {}, `Revision ${answer.revision} has this text.`), ...remarksOf(answer)],
  });
}

$("document-text").addEventListener("input", () => {
  wrongLines.clear();  // the lines may have moved
  if (!isEdited()) drawProblems("");
  drawEditor();
});
$("document-text").addEventListener("scroll", scrollLineNumbers);
$("document-review").addEventListener("click", () => review(base));
$("document-discard").addEventListener("click", askToDiscard);
addEventListener("beforeunload", (event) => { if (isEdited()) event.preventDefault(); });
panels.settings = { follow: followRevision };
