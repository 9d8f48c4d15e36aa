// The view People: users and aliases. They need the role operate. All text is inserted with the helpers of /page.js.
"use strict";

const PEOPLE_EVERY_MS = 10000;
const ALIASES_SEARCHED = 1000;
const PEOPLE_IN_PAGE = 25;

// ---- the lists ----
// Runs a list that has numbered pages, and returns the function that loads it again. The URL has the search and the page.
// `kind` begins the ids of its elements. `disabledBox` is the checkbox of the filter for disabled users, if it has one.
function pagedList({ panel, path, kind, findId, disabledBox, nouns, rowsOf }) {
  const drawPager = makePager(`${kind}-pager`, { turnTo, canJump: true });
  let page = 1, turn = 0;

  async function load() {
    const match = $(findId).value.trim(), filter = disabledBox?.checked ? { disabled: 1 } : {}, mine = ++turn;
    const skipped = (page - 1) * PEOPLE_IN_PAGE;
    const answer = await talk(`${path}?${new URLSearchParams({ limit: PEOPLE_IN_PAGE, skip: skipped, total: 1, match, ...filter })}`);
    if (mine !== turn) return;  // a newer request is in flight
    const { total = 0 } = answer;
    const pageCount = Math.max(1, Math.ceil(total / PEOPLE_IN_PAGE));
    if (answer.ok && page > pageCount) { await turnTo(pageCount); return; }
    if (location.hash.split("?")[0] === `#${panel}`) history.replaceState(null, "", panelUrl(panel, { q: match, ...filter, page: page > 1 ? page : "" }));
    redraw(`${kind}-rows`, rowsOf({ ...answer, next: null }, match));  // the pager leads to the other rows
    setText($(`${kind}-count`), total ? `${counted(total, ...nouns)}${match || filter.disabled ? " found" : ""}` : "");
    drawPager({ page, pageCount, skipped, count: Math.min(PEOPLE_IN_PAGE, total - skipped), total });
  }
  function turnTo(wanted) {
    page = wanted;
    return load();
  }

  disabledBox?.addEventListener("change", () => turnTo(1));
  whenTyped(findId, () => turnTo(1));
  panels[panel] = {
    show: (query) => {
      $(findId).value = query?.get("q") ?? "";
      if (disabledBox) disabledBox.checked = query?.get("disabled") === "1";
      turnTo(Number(/^[1-9]\d{0,6}$/.exec(query?.get("page"))?.[0] ?? 1));
    },
  };
  poll(panel, load, PEOPLE_EVERY_MS);
  return load;
}
const loadUsers = pagedList({
  panel: "people", path: "/v1/users", kind: "user", findId: "find", disabledBox: $("only-disabled"), nouns: ["user", "users"],
  rowsOf: (answer, match) => {
    $("add-user").hidden = Boolean(answer.at_dovecot);
    const nobody = answer.at_dovecot ? ["Dovecot has the accounts", "Its users are listed here only if they have a grant, or are disabled."] : ["Nobody can log in yet", "Add a user, who can then send mail from a mail program."];
    return listedRows(answer, (answer.users || []).map(userRow), { columns: 5, match, none: $("only-disabled").checked ? ["No user is disabled"] : nobody });
  },
});
const loadAliases = pagedList({
  panel: "people/aliases", path: "/v1/aliases", kind: "alias", findId: "alias-find", nouns: ["alias", "aliases"],
  rowsOf: (answer, match) => {
    const none = ["There is no alias", "An alias such as sales@example.org passes its mail on to one address, or to several."];
    return listedRows(answer, (answer.aliases || []).map(aliasRow), { columns: 3, match, none });
  },
});
const showPeople = () => (shownPanel === "people/aliases" ? loadAliases() : loadUsers());
const heldMailLink = (name, text) => el("a", { class: "more", href: mailUrl({ state: "held", user: name }) }, text);

function userRow(user) {
  const chip = (text, verb, run) => el("li", {}, isolated(text), button({ class: "quiet", title: verb, "aria-label": `${verb}: ${text} of ${user.name}` }, "✕", run));
  const chips = (items, verb, run) => el("ul", { class: "chips" }, ...items, el("li", { class: "add" }, button({ class: "quiet", "aria-label": `${verb}: ${user.name}` }, "+ Add", run)));
  const apps = user.app_passwords.map((app) => chip(app.label, "Delete", () => deleteApp(user, app)));
  const grants = user.grants.map((address) => chip(address, "Revoke", () => revoke(user, address)));
  const login = user.has_password ? "a password" : el("span", { class: "soft" }, user.has_account ? "app passwords only" : "no account here");
  // With the name in an attribute, a row is never reused for another user.
  return el("tr", { "data-name": user.name },
    cell("", { class: "long name" }, el("b", { title: user.has_account ? `Added on ${day(user.created)}` : null }, user.name)),
    cell("Logs in with", {}, user.is_disabled ? el("span", {}, pill("bad", "disabled"), " ", heldMailLink(user.name, "Held mail")) : login),
    cell("App passwords", { class: "long" }, user.has_account ? chips(apps, "New app password", () => addApp(user)) : "–"),
    cell("Also sends as", { class: "long" }, chips(grants, "Grant", () => grant(user.name))),
    el("td", { class: "acts" }, user.has_account ? rowButton("Change password", user.name, () => changePassword(user)) : null,
      user.is_disabled ? rowButton("Enable", user.name, () => enableUser(user)) : rowButton("Disable", user.name, () => disableUser(user.name)),
      user.has_account ? rowButton("Delete", user.name, () => deleteUser(user)) : null),
  );
}
function aliasRow(alias) {
  // With the targets in an attribute, the row and its buttons are replaced when those change.
  return el("tr", { "data-targets": alias.targets.join(" ") }, cell("", { class: "long name" }, el("b", {}, alias.name)), cell("Leads to", { class: "long" }, alias.targets.join(", ")),
    el("td", { class: "acts" }, rowButton("Change", alias.name, () => changeAlias(alias)), rowButton("Delete", alias.name, () => deleteAlias(alias))));
}

// ---- changes ----
function change({ done = () => [], ...options }) {
  askToChange({ ...options, after: showPeople, done: (answer) => [...done(answer), ...warningsOf(answer)] });
}

function mailProgram(answer, password) {
  const { server, ports } = answer.submission;
  const facts = [["Server", server], ["Port", ports.map((port) => `${port.port} with ${port.tls === "implicit" ? "SSL/TLS" : "STARTTLS"}`).join(", or ")], ["Login", answer.name], ["Password", password]];
  if (!ports.length) facts.splice(0, 2);
  return [
    ports.length ? null : el("p", {}, "No port takes logins yet: set tls.cert_file, and listen on port 465 or 587 (smtp.listen)."),
    pairs(facts),
  ].filter(Boolean);
}
const twice = [
  { name: "password", label: "Password", type: "password", autocomplete: "new-password" },
  { name: "again", label: "Once more", type: "password", autocomplete: "new-password" },
];
const differ = { ok: false, error: "The two passwords are not the same." };

function addUser() {
  let hasPassword = false;
  change({
    title: "Add a user", note: "Without a password only app passwords log in.", button: "Add",
    fields: [{ name: "name", label: "Address", ...ADDRESS_FIELD }, ...twice],
    run: ({ name, password, again }) => {
      hasPassword = password !== "";
      return password === again ? talk("/v1/users/add", { name, password }) : differ;
    },
    done: (answer) => [el("p", {}, "Done, on all nodes. In a mail program:"), ...mailProgram(answer, hasPassword ? "the one you gave" : "none yet: make an app password first, with “+ Add” in the user’s row")],
  });
}
function changePassword(user) {
  change({
    title: `Another password for ${user.name}`, note: "App passwords stay as they are.", button: "Change", fields: twice.map((field) => ({ ...field, required: "" })),
    run: ({ password, again }) => (password === again ? talk("/v1/users/password", { name: user.name, password }) : differ),
    done: (answer) => [el("p", {}, `The password of ${answer.name} is changed, on all nodes.`)],
  });
}
function deleteUser(user) {
  change({ title: `Delete ${user.name}?`, note: "Nobody can log in under this name any more. Where only accounts tell who exists, mail for it is refused, too.", button: "Delete", run: () => talk("/v1/users/delete", { name: user.name }) });
}
function disableUser(name) {
  askToDisable(name, { done: (answer) => [el("p", {}, disabledText(answer)), el("p", {}, heldMailLink(answer.name, "Show its held mail"))], after: showPeople });
}
function enableUser(user) {
  change({ title: `Enable ${user.name}?`, note: "All its passwords work again, so replace stolen ones first. Its held mail stays held.", button: "Enable", run: () => talk("/v1/users/enable", { name: user.name }) });
}
function addApp(user) {
  change({
    title: `App password for ${user.name}`, note: "For one program or device, which can be locked out alone.", button: "Make it",
    fields: [{ name: "label", label: "Which program", required: "", placeholder: "phone", autocomplete: "off" }],
    run: ({ label }) => talk("/v1/users/app-passwords/add", { name: user.name, label }),
    done: (answer) => [el("p", {}, `Type this into ${answer.label}; it is not shown again.`), ...mailProgram(answer, answer.password)],
  });
}
function deleteApp(user, app) {
  change({ title: `Delete the app password ${app.label}?`, note: `${app.label} cannot log in as ${user.name} any more.`, button: "Delete", run: () => talk("/v1/users/app-passwords/delete", { name: user.name, label: app.label }) });
}
// Prompts for the name if none is given: a Dovecot user has no row before the first grant.
function grant(name) {
  change({
    title: name ? `Let ${name} send as` : "Grant an address", note: "@example.org stands for every address of that domain. The user gets no copy of its mail.", button: "Grant",
    fields: [...(name ? [] : [{ name: "name", label: "User", ...ADDRESS_FIELD }]), { name: "address", label: "Address or @domain", ...ADDRESS_FIELD }],
    run: (values) => talk("/v1/users/grant", { name, ...values }),
  });
}
function revoke(user, address) {
  change({ title: `Revoke ${address}?`, note: `${user.name} loses this grant at once, in open sessions too.`, button: "Revoke", run: () => talk("/v1/users/revoke", { name: user.name, address }) });
}

const to = { name: "targets", label: "Leads to (one address a line)", tag: "textarea", rows: 5, required: "" };
const noTargets = { ok: false, error: "An alias must lead to at least one address." };
function addAlias() {
  change({
    title: "Add an alias", note: "@example.org catches the unknown addresses of a domain. If it leads to another @domain, each address leads to the same name there.", button: "Add",
    fields: [{ name: "name", label: "Address", ...ADDRESS_FIELD }, to],
    run: ({ name, targets }) => (addresses(targets).length ? talk("/v1/aliases/put", { name, targets: addresses(targets), expected: [] }) : noTargets),
  });
}
function changeAlias({ name, targets: listed }) {
  const send = aliasChange("put", name, listed, "Nothing was saved. If you press Change again, it leads to exactly the addresses in the field.");
  change({
    title: name, button: "Change", fields: [{ ...to, value: listed.join("\n") }],
    run: ({ targets }) => (addresses(targets).length ? send({ targets: addresses(targets) }) : noTargets),
  });
}
function deleteAlias({ name, targets }) {
  const send = aliasChange("delete", name, targets, "Nothing was deleted. If you press Delete again, it is deleted with these targets.");
  change({ title: `Delete ${name}?`, note: `It leads to ${targets.join(", ")}.`, button: "Delete", run: () => send({}) });
}
// Returns a function that sends a change of an alias, which succeeds only while the alias has the targets that were shown.
// After a conflict, the error shows the new targets with `advice`, and the next try expects those.
function aliasChange(action, name, shownTargets, advice) {
  let expected = shownTargets;
  return async (fields) => {
    const answer = await talk(`/v1/aliases/${action}`, { name, ...fields, expected });
    if (answer.code !== "conflict") return answer;
    const now = await talk(`/v1/aliases?limit=${ALIASES_SEARCHED}&match=${encodeURIComponent(name)}`);
    const found = now.aliases?.find((one) => one.name === name);
    if (!found && (!now.ok || now.next)) return answer;
    expected = found?.targets ?? [];
    showPeople();
    if (found) return { ok: false, error: `Somebody else has changed this alias meanwhile. It now leads to ${expected.join(", ")}.\n${advice}` };
    return { ok: false, error: `Somebody else has deleted this alias meanwhile.${action === "put" ? `\n${advice}` : ""}` };
  };
}

$("add-user").addEventListener("click", addUser);
$("add-grant").addEventListener("click", () => grant());
$("disable-user").addEventListener("click", () => disableUser());
$("add-alias").addEventListener("click", addAlias);
