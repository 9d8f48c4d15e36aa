// Users, aliases and bans. These lists reveal names, so they need the role operate and are fetched only while their
// section is open. All text is inserted as text, with the helpers of page.js.
"use strict";

const PEOPLE_EVERY_MS = 10000;
const FIND_MS = 250;
const ROWS_SHOWN = 50;
let finding = 0;

// ---- the three lists ----
async function showPeople() {
  const query = `?limit=${ROWS_SHOWN}&match=${encodeURIComponent($("find").value.trim())}`, mine = ++finding;
  const users = await talk(`/v1/users${query}`);
  const [aliases, bans] = users.ok ? await Promise.all([talk(`/v1/aliases${query}`), talk(`/v1/bans${query}`)]) : [users, users];
  if (mine !== finding) return;  // the search text has changed, and a newer request is in flight
  const failed = [users, aliases, bans].find((answer) => !answer.ok);
  $("people-lists").hidden = Boolean(failed);
  $("people-problem").replaceChildren(...(failed ? problemOf(failed) : []));
  if (failed) return;
  // Keep the keyboard focus on the same control.
  const held = document.activeElement.dataset.key;
  $("add-user").hidden = Boolean(users.at_dovecot);
  fill("user-rows", rows(users, "users", userRow, 6, users.at_dovecot ? "Dovecot has the accounts. Its users are listed here only if they have a grant, or are disabled." : "Nobody can log in."));
  fill("alias-rows", rows(aliases, "aliases", aliasRow, 3, "No address stands for another."));
  fill("ban-rows", rows(bans, "bans", banRow, 4, "Nobody is locked out."));
  const again = held && [...$("people").querySelectorAll("[data-key]")].find((button) => button.dataset.key === held);
  if (again) again.focus({ preventScroll: true });
}
function problemOf(answer, what = "see people, aliases and bans") {
  if (answer.status !== 403) return [visible(errorOf(answer))];
  return [`Only operators ${what}. `, button({ class: "link" }, "Log in as an operator", login)];
}
function rows(answer, kind, row, columns, none) {
  const found = answer[kind].map(row);
  const note = answer.next ? "There are more: find them by name." : found.length ? "" : $("find").value.trim() ? "None with this text." : none;
  return note ? [...found, emptyRow(columns, note)] : found;
}
const told = (label, ...content) => el("td", { "data-label": label }, ...content);
const act = (text, about, run) => button({ class: "act", "aria-label": `${text}: ${about}`, "data-key": `${text}: ${about}` }, text, run);

function userRow(user) {
  const apps = user.app_passwords.map((app) => el("li", {}, app.label, " ", act("Delete", `${app.label} of ${user.name}`, () => deleteApp(user, app))));
  const grants = user.grants.map((address) => el("li", {}, address, " ", act("Revoke", `${address} of ${user.name}`, () => revoke(user, address))));
  const passwordActs = user.has_account ? [act("Change password", user.name, () => changePassword(user)), act("New app password", user.name, () => addApp(user))] : [];
  return el("tr", {},
    told("", el("b", {}, user.name)),
    told("Password", user.is_disabled ? pill("bad", "disabled") : user.has_password ? "yes" : el("span", { class: "soft" }, user.has_account ? "none" : "no account here")),
    told("App passwords", apps.length ? el("ul", { class: "apps" }, ...apps) : "–"),
    told("Also sends as", grants.length ? el("ul", { class: "apps" }, ...grants) : "–"),
    told("Added", user.has_account ? day(user.created) : "–"),
    el("td", { class: "acts" }, ...passwordActs, act("Grant", user.name, () => grant(user.name)),
      user.is_disabled ? act("Enable", user.name, () => enableUser(user)) : act("Disable", user.name, () => disableUser(user.name)), user.has_account ? act("Delete", user.name, () => deleteUser(user)) : ""),
  );
}
function aliasRow(alias) {
  return el("tr", {}, told("", el("b", {}, alias.name)), told("Leads to", alias.targets.join(", ")),
    el("td", { class: "acts" }, act("Change", alias.name, () => changeAlias(alias)), act("Delete", alias.name, () => deleteAlias(alias))));
}
function banRow(ban) {
  return el("tr", {}, told("", el("b", {}, ban.network)), told("Until", moment(ban.until)), told("Failures", whole(ban.failures)),
    el("td", { class: "acts" }, act("Lift", ban.network, () => liftBan(ban))));
}

// ---- changes ----
const warningsOf = (answer) => (answer.warnings || []).map((text) => el("p", {}, "Done, but ", ...withCode(text), "."));
function change({ done = () => [], ...options }) {
  askToChange({ ...options, after: showPeople, done: (answer) => {
    const shown = [...done(answer), ...warningsOf(answer)];
    return shown.length ? shown : null;
  } });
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
  change({
    title: "Add somebody", note: "Without a password only app passwords log in.", button: "Add",
    fields: [{ name: "name", label: "Address", type: "email", required: "", autocomplete: "off" }, ...twice],
    run: ({ name, password, again }) => (password === again ? talk("/v1/users/add", { name, password }) : differ),
    done: (answer) => [el("p", {}, "Done, on all nodes. In a mail program:"), ...mailProgram(answer, "the one you gave")],
  });
}
function changePassword(user) {
  change({
    title: `Another password for ${user.name}`, note: "App passwords stay as they are.", button: "Change", fields: twice.map((field) => ({ ...field, required: "" })),
    run: ({ password, again }) => (password === again ? talk("/v1/users/password", { name: user.name, password }) : differ),
  });
}
function deleteUser(user) {
  change({ title: `Delete ${user.name}?`, note: "Nobody can log in under this name any more. Where only accounts tell who exists, mail for it is refused, too.", button: "Delete", run: () => talk("/v1/users/delete", { name: user.name }) });
}
// Prompts for the name if none is given: a Dovecot user has no row.
function disableUser(name) {
  change({
    title: name ? `Disable ${name}?` : "Disable a login", button: "Disable",
    note: "Its password and app passwords stop working, its sessions end, and the mail that it has sent and that still waits is held.",
    fields: name ? [] : [{ name: "name", label: "Login", required: "", autocomplete: "off" }],
    run: (values) => talk("/v1/users/disable", { name, ...values }),
    done: (answer) => [el("p", {}, `${answer.name} is disabled, on all nodes. ${counted(answer.held, "waiting message was", "waiting messages were")} held.`)],
  });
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
    fields: [...(name ? [] : [{ name: "name", label: "User", required: "", autocomplete: "off" }]), { name: "address", label: "Address or @domain", required: "", autocomplete: "off" }],
    run: (values) => talk("/v1/users/grant", { name, ...values }),
  });
}
function revoke(user, address) {
  change({ title: `Revoke ${address}?`, note: `${user.name} loses this grant at once, in open sessions too.`, button: "Revoke", run: () => talk("/v1/users/revoke", { name: user.name, address }) });
}

const addresses = (text) => text.split(/[\s,;]+/).filter(Boolean);
const to = { name: "targets", label: "Leads to (one address a line)", tag: "textarea", rows: 5, required: "" };
function addAlias() {
  change({
    title: "Add an alias", note: "@example.org catches the unknown addresses of a domain. If it leads to another @domain, each address leads to the same name there.", button: "Add",
    fields: [{ name: "name", label: "Address", required: "", autocomplete: "off" }, to],
    run: ({ name, targets }) => talk("/v1/aliases/add", { name, targets: addresses(targets) }),
  });
}
function changeAlias(alias) {
  change({
    title: alias.name, button: "Change", fields: [{ ...to, value: alias.targets.join("\n") }],
    run: async ({ targets }) => {  // send only the differences, to keep concurrent changes by others
      const wanted = addresses(targets), more = wanted.filter((one) => !alias.targets.includes(one)), gone = alias.targets.filter((one) => !wanted.includes(one));
      if (!wanted.length) return { ok: false, error: "It must lead to somebody; or delete it." };
      if ([...wanted, ...alias.targets].some((one) => one.startsWith("@"))) return talk("/v1/aliases/put", { name: alias.name, targets: wanted });  // an alias domain has one target
      const added = more.length ? await talk("/v1/aliases/add", { name: alias.name, targets: more }) : { ok: true };
      return added.ok && gone.length ? talk("/v1/aliases/delete", { name: alias.name, targets: gone }) : added;
    },
  });
}
function deleteAlias(alias) {
  change({ title: `Delete ${alias.name}?`, note: `It leads to ${alias.targets.join(", ")}.`, button: "Delete", run: () => talk("/v1/aliases/delete", { name: alias.name }) });
}
function liftBan(ban) {
  change({ title: `Let ${ban.network} log in again?`, note: `It had ${ban.failures} wrong passwords.`, button: "Lift the ban", run: () => talk("/v1/bans/delete", { network: ban.network }) });
}

$("add-user").addEventListener("click", addUser);
$("add-grant").addEventListener("click", () => grant());
$("disable-user").addEventListener("click", () => disableUser());
$("add-alias").addEventListener("click", addAlias);
$("people").addEventListener("toggle", () => { if ($("people").open) showPeople(); });
$("login").addEventListener("close", () => { if ($("people").open) showPeople(); });
$("find").addEventListener("input", () => { const now = ++finding; setTimeout(() => { if (now === finding) showPeople(); }, FIND_MS); });
setInterval(() => { if ($("people").open && !document.hidden && !document.querySelector("dialog[open]")) showPeople(); }, PEOPLE_EVERY_MS);
