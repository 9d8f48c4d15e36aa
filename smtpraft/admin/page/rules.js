// Lists, block and allow, and the form that asks what would happen to a message. All of it needs the role operate.

const LIST_NOTES = {
  block: "Strangers’ mail from there is refused, on all nodes. Users and relay networks are not affected.",
  allow: "Mail from there skips the greylist and DNS block lists. Filters, DMARC and the list block still apply.",
};
const LIFETIMES = [[0, "until it is deleted"], [3600, "an hour"], [86400, "a day"], [604800, "a week"], [2592000, "30 days"]];
const OUTCOME_TONES = { accepted: "good", deferred: "warn", quarantined: "bad", refused: "bad" };
let listTurn = 0;
let explainTurn = 0;

// ---- beside a search result ----
function listButtons(result) {
  if (!mayOperate || result.user || !result.client) return [];
  const { sender, client } = result, domain = sender.slice(sender.lastIndexOf("@"));
  const options = [...(sender.includes("@") ? [[sender, `the sender ${sender}`], [domain, `all senders ${domain}`]] : []), [client, `the client ${client}`]];
  return [["block", "Block"], ["allow", "Allow"]].map(([name, verb]) =>
    button({ class: "act", "aria-label": `${verb}: ${sender || "<>"} at ${client}` }, verb, () => askToList(name, verb, { label: "Whom", options })));
}
function askToList(name, verb, entry) {
  askToChange({
    title: `Add to the list ${name}`, note: Object.hasOwn(LIST_NOTES, name) ? LIST_NOTES[name] : `It applies to the rules that name list:${name}.`, button: verb,
    fields: [{ name: "entry", ...entry }, { name: "expire", label: "For how long", options: LIFETIMES }, { name: "comment", label: "Comment", maxlength: 200, autocomplete: "off" }],
    run: (values) => talk("/v1/lists/add", { name, entries: [values.entry], comment: values.comment, expire_s: Number(values.expire) }),
    done: (answer) => [el("p", {}, isolated(answer.entries[0]), ` is in the list ${name}. The section “Lists” can take it out again.`), ...warningsOf(answer)],
    after: showList,
  });
}

// ---- the lists ----
async function showList() {
  if (!$("lists").open) return;
  const turn = ++listTurn, all = await talk("/v1/lists"), match = $("list-find").value.trim();
  const name = all.lists?.find((one) => one.name === $("list-name").value)?.name ?? "block";
  const page = all.ok ? await talk(`/v1/lists/entries?name=${name}&limit=${ROWS_SHOWN}&match=${encodeURIComponent(match)}`) : all;
  if (turn !== listTurn) return;
  $("list-parts").hidden = !page.ok;
  fill("list-problem", page.ok ? [] : problemOf(page, "see lists"));
  if (!page.ok) return;
  redraw("list-name", all.lists.map((one) => el("option", { value: one.name }, `${one.name} (${whole(one.size)})`)));
  $("list-name").value = name;
  const found = page.entries.map((one) => el("tr", {},
    cell("", { class: "long" }, el("b", {}, isolated(one.entry))), cell("Comment", { class: "long" }, isolated(one.comment || "–")),
    cell("Expires", {}, one.expires ? moment(one.expires) : "never"), cell("Source", { class: "long" }, isolated(one.source || "–")),
    el("td", { class: "acts" }, act("Delete", `${one.entry} from ${name}`, () => askToUnlist(name, one)))));
  const note = page.next ? "There are more: find them by name." : found.length ? "" : match ? "None with this text." : "The list is empty.";
  redraw("list-rows", note ? [...found, emptyRow(5, note)] : found);
}
function askToUnlist(name, { entry, source }) {
  askToChange({
    title: `Delete ${entry} from the list ${name}?`, note: source && `The next import from ${source} may bring it back.`, button: "Delete",
    run: () => talk("/v1/lists/delete", { name, entries: [entry] }), done: (answer) => answer.warnings && warningsOf(answer), after: showList,
  });
}

// ---- explain ----
async function explain() {
  const { message, ...fields } = Object.fromEntries(new FormData($("explain-form"))), turn = ++explainTurn;
  const given = Object.fromEntries(Object.entries(fields).map(([name, value]) => [name, value.trim()]));
  fill("explain-status", ["Asking…"]);
  $("explain-steps").hidden = true;
  const answer = await talk("/v1/explain", { ...given, recipients: addresses(given.recipients), listener: Number(given.listener), message });
  if (turn !== explainTurn) return;
  fill("explain-status", answer.ok ? [pill(OUTCOME_TONES[answer.outcome], answer.outcome), " ", isolated(answer.summary)] : problemOf(answer, "may ask this"));
  $("explain-steps").hidden = !answer.ok;
  fill("explain-rows", (answer.steps || []).map((step) => el("tr", {},
    cell("", {}, el("b", {}, step.stage)), cell("About", { class: "long" }, isolated(step.subject || "–")), cell("Result", { class: "long" }, el("bdi", { dir: "ltr" }, ...withCode(step.text))))));
}

$("lists").addEventListener("toggle", showList);
$("login").addEventListener("close", showList);
$("list-name").addEventListener("change", showList);
$("list-find").addEventListener("input", () => { const now = ++listTurn; setTimeout(() => { if (now === listTurn) showList(); }, FIND_MS); });
$("list-add").addEventListener("click", () => askToList($("list-name").value, "Add", { label: "Address, @domain, .subdomains or network", required: "", autocomplete: "off" }));
$("explain-form").addEventListener("submit", (event) => { event.preventDefault(); explain(); });
