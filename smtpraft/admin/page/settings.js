// The cluster's document and its history. Both need the role operate, and are fetched when the revision changes.

const AUTHOR = "status page";
const DIFF_LINES_MAX = 200;
let revisions = [];  // newest first
let settingsKey = "";  // the revision and the role for which they were fetched
let shownRevision = 0;
let textTurn = 0;

const revisionEvents = () => revisions.map((one) => ({ kind: "revision", time: one.time, author: one.author, text: `Revision ${one.revision}: ${one.summary}` }));

async function followRevision() {
  const key = `${last?.revision} ${mayOperate}`;
  if (!last || key === settingsKey) return;
  settingsKey = key;
  const hasDocument = mayOperate && Boolean(last.revision);
  const answer = hasDocument ? await talk("/v1/config/history?linearizable=0") : { ok: true, revisions: [] };
  if (key !== settingsKey) return;
  if (!answer.ok) { settingsKey = ""; setText($("settings-status"), errorOf(answer)); return; }
  revisions = answer.revisions;
  drawEvents();
  $("add-domain").hidden = $("settings-parts").hidden = !hasDocument;
  fill("settings-status",
    !last.revision ? withCode("Each node has its settings in its own file. `smtpraft config adopt` turns them into one document for all nodes. In Kubernetes, edit the ConfigMap instead.")
      : !mayOperate ? ["Only operators see the settings. ", button({ class: "link" }, "Log in as an operator", login)]
        : withCode("One document for all nodes. Change it with `smtpraft config edit`."));
  showRevision(hasDocument ? last.revision : 0);
}
function drawRevisions() {
  redraw("revision-rows", revisions.map(({ revision, adopted, time, author, summary }) => el("li", { "aria-current": revision === shownRevision ? "true" : null },
    el("p", {}, adopted ? button({ class: "link" }, `Revision ${revision}`, () => showRevision(revision)) : `Revision ${revision}`, " ", revision === last.revision ? pill("good", "active") : null),
    el("p", {}, isolated(summary)), el("p", { class: "soft" }, moment(time), author ? ", by " : "", isolated(author)))));
}
async function showRevision(number) {
  const mine = ++textTurn;
  shownRevision = number;
  drawRevisions();
  for (const id of ["revision-title", "revision-diff", "revision-text"]) fill(id, []);
  $("revision-back").hidden = true;
  if (!number || !$("settings").open) return;
  const before = revisions.find((one) => one.revision < number), read = (revision) => talk(`/v1/config/revisions/${revision}?linearizable=0`);
  const [answer, earlier] = await Promise.all([read(number), before?.adopted ? read(before.revision) : {}]);
  if (mine !== textTurn) return;
  setText($("revision-title"), answer.ok ? `Revision ${number}` : errorOf(answer));
  if (!answer.ok) return;
  setText($("revision-text"), linesOf(answer).join("\n"));
  $("revision-back").hidden = number === last.revision;
  if (earlier.ok) fill("revision-diff", differences(linesOf(earlier), linesOf(answer)));
}
const linesOf = (revision) => revision.text.split(/\r?\n/);

// Returns the lines that one text has more often than the other. That takes linear time, and shows no line that only moved.
function differences(before, after) {
  const surplus = (lines, others, tag, sign) => {
    const counts = new Map();
    for (const line of others) counts.set(line, (counts.get(line) || 0) + 1);
    const found = lines.filter((line) => counts.set(line, (counts.get(line) || 0) - 1).get(line) < 0 && line.trim());
    const more = found.length > DIFF_LINES_MAX ? [`… and ${whole(found.length - DIFF_LINES_MAX)} more lines`] : [];
    return [...found.slice(0, DIFF_LINES_MAX), ...more].map((line) => el(tag, {}, `${sign} ${line}`));
  };
  return [...surplus(before, after, "del", "−"), ...surplus(after, before, "ins", "+")];
}

// What is left to say after a change of the document.
const remarksOf = ({ warnings = [], behind = [] }) => [...warnings, ...(behind.length ? [`Not in use yet on ${behind.join(", ")}.`] : [])].map((text) => el("p", {}, ...withCode(text)));

function askToGoBack() {
  const body = { revision: shownRevision, expected: last.revision, author: AUTHOR };
  askToChange({
    title: `Go back to revision ${body.revision}?`, note: "Its text becomes a new revision, on all nodes. Keys and passwords stay as they are.", button: "Go back",
    run: () => talk("/v1/config/undo", body), done: (answer) => [el("p", {}, `Revision ${answer.revision} has this text.`), ...remarksOf(answer)],
  });
}
$("settings").addEventListener("toggle", () => showRevision(shownRevision));
$("revision-back").addEventListener("click", askToGoBack);
