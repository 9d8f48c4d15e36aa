// Domains with their DNS records, and the nodes' certificates. The node checks DNS only when this panel asks for it.

const DNS_POLL_MS = 700;
const RECORD_TONES = { right: "good", missing: "bad", different: "bad", unknown: "warn" };
let domainsTurn = 0;

// `check` is "now", "1" unless the last check is recent, or "" for none.
async function loadDomains(check) {
  const mine = ++domainsTurn, answer = await talk(`/v1/domains${check ? `?check=${check}` : ""}`);
  if (mine !== domainsTurn) return;
  if (!answer.ok) { setText($("dns-status"), errorOf(answer)); return; }
  drawDomains(answer);
  if (answer.checking && shownPanel === "settings/domains") setTimeout(() => loadDomains(""), DNS_POLL_MS);
}
function drawDomains({ domains, has_more: hasMore, dns, checking }) {
  const { records = [], record_count: count = 0, problems = [], hints = [] } = dns || {};
  const left = count > records.length ? ` ${whole(count - records.length)} more records are not shown.` : "";
  setText($("dns-status"), checking ? "Asking DNS…" : dns ? `DNS was checked at ${moment(dns.time)}.${left}` : "");
  const listed = new Map(domains.map((domain) => [domain.name.toLowerCase(), domain]));
  const groups = [...new Set([...listed.keys(), ...records.map((record) => record.domain).sort((one, other) => !one - !other)])].map((name) => {
    const own = records.filter((record) => record.domain === name);
    const where = listed.has(name) ? useOf(listed.get(name)) : "";
    return el("section", { class: "domain", "data-domain": name }, el("h3", {}, name || "The nodes", " ", el("small", {}, where)), el("ul", {}, ...own.map(recordRow)));
  });
  redraw("domain-list", groups.length ? groups : [empty("There is no local domain", "The cluster only relays mail.")]);
  const notes = [...problems.map((text) => ["wrong", text]), ...hints.map((text) => ["soft", text]), ...(hasMore ? [["soft", "There are more domains: see `smtpraft domain list` and `smtpraft dns`."]] : [])];
  redraw("dns-notes", foldedUnlessOperator(notes.map(([tone, text]) => el("p", { class: tone }, ...withCode(text)))).map((note) => el("li", {}, note)));
}
const useOf = (domain) => (!domain.send_only ? `delivered to ${domain.destination}` : domain.signs ? "only sends" : "only sends; its DKIM key waits for DNS");
// Only an operator can follow the advice about DNS. The other roles unfold it if they want to.
const foldedUnlessOperator = (advice) => (may("operate") || !advice.length ? advice : [el("details", {}, el("summary", {}, "What an operator can do"), ...advice)]);

function recordRow(record) {
  const advice = record.advice ? [el("p", {}, el("bdi", { dir: "ltr" }, ...withCode(record.advice)))] : [];
  const values = record.values.map((value) => copyable(value, `${record.type} ${record.name}`));
  const more = record.state === "right" ? [...foldedUnlessOperator(advice), ...values] : foldedUnlessOperator([...advice, ...values]);
  return el("li", {}, el("span", {}, pill(RECORD_TONES[record.state], record.state)), el("div", {}, el("p", {}, el("b", {}, record.type), ` ${record.name} `, el("span", { class: "soft" }, record.purpose)), ...more));
}
async function loadCertificates() {
  const answer = await talk("/v1/certificates");
  redraw("certificate-rows", answer.ok ? answer.nodes.flatMap(certificateRows) : [emptyRow(4, errorOf(answer))]);
}
function certificateRows(node) {
  const row = (names, until, source) => el("tr", {}, cell("", {}, el("b", {}, node.id)), cell("Names", { class: "long" }, names), cell("Valid until", { class: "long" }, until), cell("From", { class: "long" }, source));
  if (!node.certificates.length) return [row(node.answers ? "no certificate: no TLS" : "no answer", "–", node.problem || "–")];
  return node.certificates.map((one, place) => {
    const left = one.until - Date.now() / 1000, acme = place === 0 && node.acme;
    const source = !acme ? node.problem || "files" : acme.problem || (acme.issued ? `ACME; renewal on ${day(acme.next_attempt)}` : "self-signed until ACME has issued one");
    return row(one.names.join(", "), left > 0 ? `${day(one.until)}, in ${span(left)}` : pill("bad", `expired on ${day(one.until)}`), source);
  });
}
function checkDomains(check) {
  loadDomains(check);
  loadCertificates();
}
function addDomain() {
  askToChange({
    title: "Add a domain", note: "All nodes then sign its mail with a new DKIM key. Unless it only sends, they also accept mail for it.", button: "Add the domain",
    fields: [
      { name: "name", label: "Domain", placeholder: "example.org", required: "", ...PLAIN },
      { name: "use", label: "Its mailboxes", options: [["local", "are behind this cluster"], ["send", "are elsewhere: it only sends"]] },
      { name: "store", label: "Its mail store, if not that of the other domains", placeholder: "lmtp://10.0.0.9:24", ...PLAIN },
    ],
    run: ({ name, use, store }) => talk("/v1/domains/add", { name: name.trim(), ...(use === "send" ? { send_only: true } : {}), ...(store.trim() ? { mailboxes: store.trim().split(/\s+/) } : {}), author: AUTHOR }),
    done: (answer) => [
      el("p", {}, `${answer.name} ${answer.unchanged ? "was there already" : "is added"}: ${answer.send_only ? "it only sends" : `its mail goes to ${answer.destination}`}. Publish the records that are not right yet.`), ...remarksOf(answer),
      el("ul", { class: "domain" }, ...(answer.dns?.records || []).filter((record) => record.domain).map(recordRow)), ...(answer.dns?.problems || []).map((text) => el("p", { class: "wrong" }, ...withCode(text))),
    ],
    after: () => checkDomains("now"),
  });
}
$("add-domain").addEventListener("click", addDomain);
$("dns-check").addEventListener("click", () => checkDomains("now"));
panels["settings/domains"] = { show: () => checkDomains("1"), follow: (view) => { $("add-domain").hidden = !view.revision; } };
