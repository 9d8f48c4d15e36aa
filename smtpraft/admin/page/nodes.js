// The nodes, their Raft numbers, and the queue by destination.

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
function drawNodes(view) {
  $("revision-column").hidden = !view.revision;
  redraw("node-rows", view.nodes.map((node) => {
    const up = node.state === "up", number = (value) => (up ? whole(value) : "–");
    const name = el("span", {}, el("b", {}, nodeLink(node) || node.id), el("small", {}, node.id === view.node_id ? " this node" : ` ${node.address || ""}`));
    if (node.clear_text_peers?.length) name.append(" ", el("span", { class: "pill warn", title: `in clear text with ${node.clear_text_peers.join(", ")}` }, "not encrypted"));
    const disk = !up ? "–" : node.disk !== "ok" ? pill("bad", node.disk) : node.size_bytes ? `${Math.round(100 * node.free_bytes / node.size_bytes)} % free` : "ok";
    const time = !up ? (node.since ? `lost ${span(view.time - node.since)} ago` : "–") : node.abstains ? pill("warn", "healing") : !node.lease ? pill("warn", "no lease") : span(node.uptime_s);
    return el("tr", { class: up ? null : "down", "data-node": node.id, "data-state": node.state },
      cell("", {}, name), cell("Role", {}, role(node)), cell("Version", {}, node.version || "–"), view.revision ? cell("Revision", {}, revisionOf(node, view)) : null,
      cell("Disk", {}, disk), cell("Clients", { class: "num" }, number(node.connections)),
      cell("Its messages", { class: "num" }, number(node.owned)), cell("Up for", { class: "num" }, time));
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
function drawQueue(view) {
  const { queue } = view;
  const parts = [["queued", 1], ["deferred", 4], ["held", 5]].map(([state, colour]) => [state, colour, queue[state]]);
  const all = parts.reduce((sum, part) => sum + part[2], 0);
  fill("queue-bar", parts.filter((part) => part[2]).map(([, colour, count]) => {
    const piece = el("i", { class: `k${colour}` });
    piece.style.flex = `${count} 0 0`;
    return piece;
  }));
  $("queue-bar").setAttribute("aria-label", all ? parts.map(([state, , count]) => `${count} ${state}`).join(", ") : "the queue is empty");
  fill("queue-legend", [
    ...parts.map(([state, colour, count]) => el("li", {}, el("i", { class: `k${colour}` }), state, " ", el("b", {}, whole(count)))),
    ...(queue.poison ? [el("li", { title: "Processing these messages fails. smtpraft queue list shows why; smtpraft queue release ID tries again." }, el("span", { class: "pill bad" }, `${whole(queue.poison)} held as poison`))] : []),
  ]);
  redraw("destination-rows", view.destinations.length ? view.destinations.map(destinationRow) : [emptyRow(3, "Nothing waits", "Mail that cannot be delivered at once is counted here, by destination.")]);
}
function drawMostMail({ health: { destinations = [] } }) {  // a node that has gone back to 0.6.0 sends none
  $("most-mail").hidden = !destinations.length;
  redraw("most-mail-rows", destinations.map(({ name, waiting, oldest_age_s: age, returned, reply }) => el("tr", {},
    cell("", { class: "long name" }, isolated(name)), cell("Waiting", { class: "num" }, whole(waiting)), cell("Oldest", { class: "num" }, span(age)),
    cell("Returned in 12 h", { class: "num" }, whole(returned)), cell("Reply", { class: "long" }, reply ? isolated(reply) : "–"))));
}
function destinationRow({ name, down, suspended, next_try: nextTry, waiting, connections }) {
  const state = suspended ? pill("warn", "suspended") : down ? pill("bad", "down") : null;
  const reason = state && el("div", { class: "soft" }, isolated(suspended || down), !suspended && nextTry ? `; next try ${clock(nextTry)}` : "");
  return el("tr", {}, cell("", { class: "long" }, el("div", {}, isolated(name), " ", state), reason), cell("Waiting", { class: "num" }, whole(waiting)), cell("Connections", { class: "num" }, whole(connections)));
}
