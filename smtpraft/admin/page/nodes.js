// The nodes, their Raft numbers, and the waiting and returned mail by destination.

const nodeLink = (node) => (/^https?:\/\//.test(node.page || "") ? el("a", { href: node.page }, node.id) : null);

function role(node) {
  if (node.state === "unreachable") return pill("bad", "unreachable");
  if (node.state === "silent") return pill("warn", "no answer");
  const kind = { leader: "lead", follower: "", learner: "" }[node.role];
  return pill(kind ?? "warn", node.draining ? "stopping" : node.role);
}
function revisionOf(node, view) {
  if (node.state !== "up") return "–";
  return node.revision >= view.revision ? node.revision : pill("warn", `${node.revision || "none"}, not ${view.revision}`);
}
function reachOf(copies) {
  if (!copies) return "–";
  return copies.reach_s === null ? "none yet" : el("span", {}, `${span(copies.reach_s)} `, el("small", {}, bytes(copies.size_bytes)));
}
function drawNodes(view) {
  const copies = new Map(view.health.mailbox_copies.map((one) => [one.node_id, one]));
  $("revision-column").hidden = !view.revision;
  $("copies-column").hidden = !copies.size;
  redraw("node-rows", view.nodes.map((node) => {
    const up = node.state === "up", number = (value) => (up ? whole(value) : "–");
    const name = el("span", {}, el("b", {}, nodeLink(node) || node.id), el("small", {}, node.id === view.node_id ? " this node" : ` ${node.address || ""}`));
    if (node.clear_text_peers?.length) name.append(" ", el("span", { class: "pill warn", title: `in clear text with ${node.clear_text_peers.join(", ")}` }, "not encrypted"));
    const disk = !up ? "–" : node.disk !== "ok" ? pill("bad", node.disk) : node.size_bytes ? `${Math.round(100 * node.free_bytes / node.size_bytes)} % free` : "ok";
    const time = !up ? (node.since ? `lost ${span(view.time - node.since)} ago` : "–") : node.abstains ? pill("warn", "healing") : !node.lease ? pill("warn", "no lease") : span(node.uptime_s);
    return el("tr", { class: up ? null : "down", "data-node": node.id, "data-state": node.state },
      cell("", {}, name), cell("Role", {}, role(node)), cell("Version", {}, node.version || "–"), view.revision ? cell("Revision", {}, revisionOf(node, view)) : null,
      cell("Disk", {}, disk), copies.size ? cell("Mailbox copies reach back", { class: "long" }, reachOf(copies.get(node.id))) : null,
      cell("Clients", { class: "num" }, number(node.connections)), cell("Queued mail", { class: "num" }, number(node.owned)), cell("Uptime", { class: "num" }, time));
  }));
}
function drawRaft({ cluster, nodes, totals }) {
  const facts = [["Term", cluster.term], ["Committed", cluster.commit_index], ["Voters", cluster.voters.length], ["Accepted in all", totals.accepted]];
  redraw("facts", facts.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, whole(value)))));
  redraw("raft-rows", nodes.filter((node) => node.state === "up").map((node) => {
    const numbers = [
      ["Term", whole(node.term)], ["Commit", whole(node.commit_index)], ["Behind", whole(node.lag)],
      ["Round trip", node.round_trip_ms === null ? "–" : `${ms(node.round_trip_ms)} ms`],
      ["Sync", node.sync_p50_ms === null ? "–" : `${ms(node.sync_p50_ms)} / ${ms(node.sync_p99_ms)} ms`],
    ];
    return el("tr", {}, cell("", {}, el("b", {}, node.id)), ...numbers.map(([label, value]) => cell(label, { class: "num" }, value)));
  }));
}

// ---- destinations ----
// The judge's table has the ages, the returned mail and the replies of five destinations. The overview's has the state of more.
function drawDestinations({ destinations, health, queue }) {
  const byName = new Map(health.destinations.map((one) => [one.name, one]));
  for (const one of destinations) if (one.waiting || one.down || one.suspended || byName.has(one.name)) byName.set(one.name, { ...byName.get(one.name), ...one });
  const isStopped = (one) => Boolean(one.down || one.suspended), shown = [...byName.values()].sort((one, other) => isStopped(other) - isStopped(one));
  const states = [waitingIn(queue) > 0 && "waiting", shown.some((one) => one.returned) && "returned"].filter(Boolean);
  const links = states.map((state) => el("a", { class: "more", href: mailUrl({ state }) }, `Show the ${state} mail`));
  redraw("destination-links", links.length || shown.length ? links : [el("span", { class: "soft" }, "Nothing waits, and nothing was returned in the last 12 hours.")]);
  redraw("destination-rows", shown.map(destinationRow));
}
// A route by MX records has one destination for each domain: `mx:DOMAIN` or `mx:DOMAIN#SOURCE`. Returns "" for any other destination.
const domainOfDestination = (name) => (name.startsWith("mx:") ? name.slice("mx:".length).split("#")[0] : "");
// Not the filter `domain`: that matches the mail from the domain too, and "Delete all" would then reach that mail.
const mailTo = (domain) => (domain ? { recipient: `@${domain}` } : {});

function destinationRow({ name, down, suspended, next_try: nextTry, waiting, connections = 0, oldest_age_s: age, returned, reply }) {
  const domain = domainOfDestination(name);
  // Only queued mail has a destination, so returned mail is found by its domain or not at all.
  const filters = { waiting: name === `mx:${domain}` ? mailTo(domain) : { destination: name }, returned: domain && mailTo(domain) };
  const count = (number, state) => (number && filters[state] ? el("a", { href: mailUrl({ state, ...filters[state] }), "aria-label": `${number} ${state}: ${domain || name}` }, whole(number)) : number === undefined ? "–" : whole(number));
  const state = suspended ? pill("warn", "suspended") : down ? pill("bad", "down") : null, reason = suspended || down || reply;
  return el("tr", { "data-destination": name },
    cell("", { class: "long name" }, el("span", {}, el("b", {}, domain ? el("a", { href: mailUrl(mailTo(domain)) }, isolated(name.slice("mx:".length))) : isolated(name)), " ", state)),
    cell("Waiting", { class: "num" }, count(waiting, "waiting")), cell("Oldest", { class: "num" }, span(age)),
    cell("Connections", { class: "num" }, whole(connections)), cell("Returned in 12 h", { class: "num" }, count(returned, "returned")),
    cell("Reason", { class: "long" }, el("div", {}, el("p", { class: "reason", title: reason || null }, reason ? isolated(reason) : "–"),
      down && !suspended && nextTry ? el("p", { class: "soft" }, `next try at ${clock(nextTry)}`) : null)));
}
