// The named tokens, and the record of changes. Both need the role operate.

const TEAM_EVERY_MS = 10000;
const LIST_IN_CHANGE_CHARS_MAX = 160;  // a longer list is folded
const NO_CHANGE_MATCHES = ["None with this text", "In a long list, such as that of an import, only a whole address or queue id is found."];
let tokensTurn = 0;
let record = null;  // the changes that are shown, and where the next page begins

// ---- tokens ----
async function loadTokens() {
  const turn = ++tokensTurn, answer = await talk("/v1/tokens");
  if (turn !== tokensTurn) return;
  const rows = (answer.tokens || []).map(({ name, role, login, created, expires, is_expired }) => el("tr", {},
    cell("", { class: "long name" }, el("span", {}, el("b", {}, name), name === caller?.name ? el("small", {}, " yours") : null)),
    cell("Role", { class: "long" }, el("span", {}, pill(role === "operate" ? "lead" : "", role), login ? el("small", {}, " of ", isolated(login)) : null)), cell("Added", {}, day(created)),
    cell("Expires", {}, el("span", {}, ...tokenExpiry(expires, is_expired))),
    el("td", { class: "acts" }, rowButton("Revoke", name, () => askToRevoke(name)))));
  redraw("token-rows", listedRows(answer, rows, { columns: 5, none: ["There is no named token yet", "Give each colleague and each program a token of its own. The record then names who did what."] }));
}
function tokenExpiry(expires, isExpired) {
  if (!expires) return ["never"];
  return isExpired ? [pill("bad", "expired"), " ", moment(expires)] : [moment(expires)];
}
function askToRevoke(name) {
  askToChange({
    title: `Revoke ${name}?`, note: `${name === caller.name ? "You are logged in with this token. " : ""}It stops working on all nodes, in open pages too. This cannot be undone.`, button: "Revoke",
    run: () => talk("/v1/tokens/revoke", { name }), after: loadTokens,
    done: ({ unconfirmed = [] }) => unconfirmed.map((node) => el("p", {}, `No answer from ${node}: until it is back, the token can read there, but no text of a message.`)),
  });
}

// ---- the record of changes ----
function loadChanges() {
  record = { match: $("changes-find").value.trim(), events: [], next: "", pages: 0 };
  return continueChanges();
}
async function continueChanges() {
  const mine = record;
  if (mine.isBusy) return;
  mine.isBusy = true;
  const answer = await talk(`/v1/changes?limit=${ROWS_SHOWN}&match=${encodeURIComponent(mine.match)}&after=${encodeURIComponent(mine.next)}`);
  mine.isBusy = false;
  if (mine !== record) return;
  setText($("changes-problem"), answer.ok ? "" : errorOf(answer));
  if (!answer.ok) return;
  Object.assign(mine, { events: [...mine.events, ...answer.events], next: answer.next, pages: mine.pages + 1 });
  $("changes-more").hidden = !mine.next;
  const unfolded = new Set([...$("change-rows").querySelectorAll("details[open]")].map((list) => list.dataset.key));
  redraw("change-rows", mine.events.length ? mine.events.map((change) => changeRow(change, unfolded)) : [emptyRow(4, ...(mine.match ? NO_CHANGE_MATCHES : ["Nothing has been changed yet"]))]);
}
function changeRow({ time, author, sudo_user, text, count, result, node }, unfolded) {
  const { head, list } = splitOffList(text, LIST_IN_CHANGE_CHARS_MAX), key = `${node} ${time}`;
  const more = count > 1 ? el("small", {}, ` and ${whole(count - 1)} more like it`) : null;
  const doubt = result === "unknown" ? [" ", el("span", { class: "pill warn", title: "It was asked for, and may have been done or not." }, "result unknown")] : [];
  const who = el("span", {}, isolated(author), sudo_user ? el("small", {}, " sudo by ", isolated(sudo_user)) : null);
  const said = [isolated(head), more, ...doubt];
  const what = list ? el("details", { "data-key": key, open: unfolded.has(key) ? "" : null }, el("summary", {}, ...said), el("p", { class: "soft" }, isolated(list))) : el("span", {}, ...said);
  return el("tr", {}, cell("", { class: "time" }, moment(time)), cell("Who", { class: "long" }, who), cell("What", { class: "long what" }, what), cell("Node", {}, node));
}

$("changes-more").addEventListener("click", continueChanges);
whenTyped("changes-find", loadChanges);
panels["settings/tokens"] = { show: loadTokens };
panels["settings/changes"] = { show: loadChanges };
poll("settings/tokens", loadTokens, TEAM_EVERY_MS);
poll("settings/changes", () => record.pages <= 1 && !record.isBusy && loadChanges(), TEAM_EVERY_MS);  // older pages stay as they were read
