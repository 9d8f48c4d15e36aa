// The way from a stolen login to its mail: who sends most, and the line that disables the login of a list.

const SENDERS_EVERY_MS = 30000;

async function loadSenders() {
  const answer = await talk("/v1/senders");
  setText($("senders-note"), answer.messages ? `Of ${messageCount(answer.messages)} since ${moment(answer.since)}. A stolen account shows here first.` : "");
  const rows = (answer.senders || []).map((one) => el("tr", {},
    cell("", { class: "long" }, el("span", {}, el("a", { href: mailUrl(one.user ? { user: one.user } : { client: one.client }), title: "Find its mail" }, isolated(one.user || one.client)), " ", el("small", {}, one.user ? `last from ${one.client}` : "no login"))),
    cell("Last sender", { class: "long" }, isolated(senderName(one))), cell("Messages", { class: "num" }, whole(one.messages)), cell("Recipients", { class: "num" }, whole(one.recipients)),
    el("td", { class: "acts" }, one.user ? rowButton("Disable…", one.user, () => askToStopLogin(one.user)) : null)));
  redraw("sender-rows", listedRows(answer, rows, { columns: 5, none: ["Nobody has sent mail in the last hour"] }));
}

// Asks to disable a login, here and in the view People. Prompts for the name if none is given: a Dovecot user has no row.
function askToDisable(name, { done = () => [], after }) {
  askToChange({
    title: name ? `Disable ${name}?` : "Disable a login", button: "Disable",
    note: "Its password and app passwords stop working, its sessions end, and the waiting mail that it has sent is held.",
    fields: name ? [] : [{ name: "name", label: "Login", ...ADDRESS_FIELD }],
    run: (values) => talk("/v1/users/disable", { name, ...values }),
    done: (answer) => [...done(answer), ...warningsOf(answer)], after,
  });
}
const disabledText = ({ name, held }) => `${name} is disabled, on all nodes. ${counted(held, "waiting message was", "waiting messages were")} held.`;

// Disables a login, and shows its held mail.
function askToStopLogin(name) {
  askToDisable(name, {
    after: (answer) => {
      go(mailUrl({ user: answer.name, state: "held" }));
      reportMail(disabledText(answer));
    },
  });
}

// A login that Dovecot checks is not listed until it is disabled.
async function loadLogin(list) {
  const name = list.filter.user?.toLowerCase();
  if (!name?.includes("@") || !may("operate")) return;
  const answer = await talk(`/v1/users?match=${encodeURIComponent(name)}&limit=${LISTED_AT_ONCE}&linearizable=0`);
  if (answer.ok) list.login = { name, isDisabled: answer.users.some((user) => user.name === name && user.is_disabled) };
}
function drawLogin({ login }) {
  $("mail-login").hidden = !login;
  if (!login) return;
  const said = login.isDisabled ? " is disabled. Change its password before you enable it again, under " : " is not disabled. If it is stolen, disable it first, so that no more mail comes.";
  redraw("mail-login", [
    el("p", {}, "The login ", el("b", {}, isolated(login.name)), said, ...(login.isDisabled ? [el("a", { href: panelUrl("people", { q: login.name }) }, "People"), ". Lock a thief out of the mailbox too: that is done in your mail store."] : [])),
    ...(login.isDisabled ? [] : [button({ "aria-label": `Disable the login ${login.name}` }, "Disable the login…", () => askToStopLogin(login.name))]),
  ]);
}

panels["mail/senders"] = { show: loadSenders };
poll("mail/senders", loadSenders, SENDERS_EVERY_MS);
