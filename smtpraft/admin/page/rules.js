// Blocks, bans and the other lists, and the form that asks what would happen to a message.

const BLOCK_LISTS = { "block:from": "the From: that readers see", "block": "the envelope sender" };
const LIST_NOTES = { allow: "Mail from there skips the greylist and DNS block lists. Filters, DMARC and blocks still apply.", suppressed: "While delivery.suppress_s is set, the mail of users and relay networks for it fails without an attempt." };
const BLOCK_NOTE = "Strangers’ mail from there is refused, on all nodes. Users and relay networks are not affected.";
const LIFETIMES = [[0, "until it is lifted"], [3600, "an hour"], [86400, "a day"], [604800, "a week"], [2592000, "30 days"]];
const ENTRY_FIELDS = [{ name: "expire", label: "For how long", options: LIFETIMES }, { name: "comment", label: "Comment", maxlength: 200, autocomplete: "off" }];
const OUTCOME_TONES = { accepted: "good", deferred: "warn", quarantined: "bad", refused: "bad" };
const LISTS_EVERY_MS = 10000;
let listTurn = 0;
let explainTurn = 0;

const addEntry = (name, entry, { comment, expire }) => talk("/v1/lists/add", { name, entries: [entry], comment, expire_s: Number(expire) });

// ---- in a message's story ----
// Returns the buttons that block or allow the sender of a stranger's message.
function listButtons(result) {
  if (!may("helpdesk") || result.user || !result.client) return [];
  const client = (list) => (may("operate") ? [{ list, entry: result.client, text: `The client ${result.client}` }] : []);
  const blocks = [...choicesOf("block:from", "From:", result.header_from), ...choicesOf("block", "Envelope sender", result.sender), ...client("block")];
  const allows = [...choicesOf("allow", "Envelope sender", result.sender), ...client("allow")];
  const exempt = result.is_relay_client && `This message came from ${result.client}, which is in smtp.relay_networks. That client is exempt: a block does not stop its mail.`;
  return [
    blocks.length ? button({}, "Block…", () => askToChoose("Block", BLOCK_NOTE, blocks, exempt)) : null,
    may("operate") ? button({}, "Allow…", () => askToChoose("Allow", LIST_NOTES.allow, allows)) : null,
  ].filter(Boolean);
}
function choicesOf(list, label, address) {
  if (!address?.includes("@")) return [];
  const domain = address.slice(address.lastIndexOf("@"));
  return [{ list, entry: address, text: `${label} ${address}` }, { list, entry: domain, text: `${label} anybody ${domain}` }];
}
function askToChoose(verb, note, choices, warning = "") {
  const warned = () => (warning ? [el("p", { class: "callout" }, warning)] : []);
  askToChange({
    title: `${verb} this sender`, note, button: verb, shown: warned(),
    fields: [{ name: "choice", label: "Whom", options: choices.map(({ text }, place) => [place, text]) }, ...ENTRY_FIELDS],
    run: (values) => addEntry(choices[values.choice].list, choices[values.choice].entry, values),
    done: (answer) => [el("p", {}, isolated(answer.entries[0]), ` is in the list ${answer.name}. You can take it out again under “Blocks and bans”.`), ...warned(), ...warningsOf(answer)],
  });
}

// ---- the lists ----
async function showLists() {
  const turn = ++listTurn, match = $("list-find").value.trim(), query = `limit=${ROWS_SHOWN}&match=${encodeURIComponent(match)}`;
  const entriesOf = async (name) => ({ name, ...(await talk(`/v1/lists/entries?name=${encodeURIComponent(name)}&${query}`)) });
  const [bans, all, ...blocks] = await Promise.all([talk(`/v1/bans?${query}`), talk("/v1/lists"), ...Object.keys(BLOCK_LISTS).map(entriesOf)]);
  const others = (all.lists || []).filter((one) => !Object.hasOwn(BLOCK_LISTS, one.name));
  const other = may("operate") && await entriesOf(others.find((one) => one.name === $("list-name").value)?.name ?? "allow");
  const suppressed = others.some((one) => one.name === "suppressed") && await entriesOf("suppressed");
  if (turn !== listTurn) return;
  drawBlocks(blocks.filter((list) => list.status !== 404), match);  // a list may not exist before its first entry
  $("suppressed").hidden = !suppressed;
  if (suppressed) redraw("suppressed-rows", listedRows(suppressed, (suppressed.entries || []).map((one) => entryRow("suppressed", one)), { columns: 4, match, none: ["No address is suppressed"] }));
  redraw("ban-rows", listedRows(bans, (bans.bans || []).map(banRow), { columns: 4, match, none: ["Nobody is locked out"] }));
  if (!other) return;
  redraw("list-name", others.map((one) => el("option", { value: one.name }, `${one.name} (${whole(one.size)})`)));
  $("list-name").value = other.name;
  redraw("list-rows", listedRows(other, (other.entries || []).map((one) => entryRow(other.name, one)), { columns: 4, match, none: ["The list is empty"] }));
}
function drawBlocks(lists, match) {
  const rows = lists.flatMap(({ name, entries = [] }) => entries.map((one) => entryRow(name, one)));
  const both = lists.find((list) => !list.ok) ?? { ok: true, next: lists.some((list) => list.next) };
  redraw("block-rows", listedRows(both, rows, { columns: 5, match, none: ["Nobody is blocked", "To block the sender of a message, open the message and choose Block."] }));
}
function entryRow(name, one) {
  const isBlock = Object.hasOwn(BLOCK_LISTS, name), isNetwork = /^[\d./]+$|:/.test(one.entry) && !one.entry.includes("@");
  const mayDelete = may("operate") || one.entry.includes("@"), verb = isBlock ? "Lift" : "Delete";
  return el("tr", {},
    cell("", { class: "long name" }, el("b", {}, isolated(one.entry))), isBlock ? cell("Compared with", { class: "long" }, isNetwork ? "the client’s address" : BLOCK_LISTS[name]) : null,
    cell("Comment", { class: "long" }, isolated([one.comment, one.source && `imported from ${one.source}`].filter(Boolean).join("; ") || "–")), cell("Expires", {}, one.expires ? moment(one.expires) : "never"),
    el("td", { class: "acts" }, mayDelete ? rowButton(verb, `${one.entry} in ${name}`, () => askToUnlist(name, one, verb)) : null));
}
function banRow(ban) {
  return el("tr", {}, cell("", { class: "long name" }, el("b", {}, ban.network)), cell("Until", {}, moment(ban.until)), cell("Wrong passwords", {}, whole(ban.failures)),
    el("td", { class: "acts" }, rowButton("Lift", ban.network, () => askToLiftBan(ban))));
}
function askToBlock() {
  askToChange({
    title: "Block a sender", note: BLOCK_NOTE, button: "Block",
    fields: [
      { name: "entry", label: may("operate") ? "Address, @domain, .subdomains or network" : "Address or @domain", ...ADDRESS_FIELD },
      { name: "list", label: "Compare it with", options: Object.entries(BLOCK_LISTS).map(([name, text]) => [name, name === "block" && may("operate") ? `${text}, or the client’s address` : text]) }, ...ENTRY_FIELDS,
    ],
    run: (values) => addEntry(values.list, values.entry, values), done: warningsOf, after: showLists,
  });
}
function askToList(name) {
  askToChange({
    title: `Add to the list ${name}`, note: Object.hasOwn(LIST_NOTES, name) ? LIST_NOTES[name] : `It applies to the rules that name list:${name}.`, button: "Add",
    fields: [{ name: "entry", label: "Address, @domain, .subdomains or network", ...ADDRESS_FIELD }, ...ENTRY_FIELDS],
    run: (values) => addEntry(name, values.entry, values), done: warningsOf, after: showLists,
  });
}
function askToUnlist(name, { entry, source }, verb) {
  askToChange({
    title: `Take ${entry} out of the list ${name}?`, note: source && `The next import from ${source} may bring it back.`, button: verb,
    run: () => talk("/v1/lists/delete", { name, entries: [entry] }), done: warningsOf, after: showLists,
  });
}
function askToLiftBan({ network, failures }) {
  askToChange({ title: `Let ${network} log in again?`, note: `It had ${failures} wrong passwords.`, button: "Lift the ban", run: () => talk("/v1/bans/delete", { network }), after: showLists });
}

// ---- explain ----
async function explain() {
  const { message, ...fields } = Object.fromEntries(new FormData($("explain-form"))), turn = ++explainTurn;
  const given = Object.fromEntries(Object.entries(fields).map(([name, value]) => [name, value.trim()]));
  fill("explain-status", ["Asking…"]);
  $("explain-steps").hidden = true;
  const answer = await talk("/v1/explain", { ...given, recipients: addresses(given.recipients), listener: Number(given.listener), message });
  if (turn !== explainTurn) return;
  fill("explain-status", answer.ok ? [pill(OUTCOME_TONES[answer.outcome], answer.outcome), " ", isolated(answer.summary)] : [visible(errorOf(answer))]);
  $("explain-steps").hidden = !answer.ok;
  fill("explain-rows", (answer.steps || []).map((step) => el("tr", {},
    cell("", {}, el("b", {}, step.stage)), cell("About", { class: "long" }, isolated(step.subject || "–")), cell("Result", { class: "long" }, el("bdi", { dir: "ltr" }, ...withCode(step.text))))));
}

$("list-name").addEventListener("change", showLists);
whenTyped("list-find", showLists);
$("block-add").addEventListener("click", askToBlock);
$("list-add").addEventListener("click", () => askToList($("list-name").value));
panels["mail/blocks"] = { show: showLists };
poll("mail/blocks", showLists, LISTS_EVERY_MS);
$("explain-form").addEventListener("submit", (event) => { event.preventDefault(); explain(); });
