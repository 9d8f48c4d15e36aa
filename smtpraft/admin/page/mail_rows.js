// One message or refusal as the view Mail names it: its state, its sender, why it is held, and its row in a list.
// A `mail` is a result of /v1/search. `fromQueue` gives a message of /v1/queue the same form.
// An address is shown only with the state and the reply of its own group in `recipient_groups`.

const MAIL_COLUMNS = 6;
const STATE_TONES = { [FOR_NOW]: "warn", delivered: "good", waiting: "warn", held: "lead", returned: "bad", refused: "bad", poison: "bad", kept: "bad", notifying: "warn", quarantined: "bad" };
const HOLD_REASONS = {
  operator: "An operator has put it on hold.",
  quarantined: "A rule or filter has quarantined it.",
  kept: "It failed, and its sender could not be told.",
  poison: "It crashes or freezes its delivery.",
  notifying: "It failed, and stays until its sender is notified.",
};

// After a 4yz reply the sender keeps its message, and tries again.
const stepName = (step) => (step.what === "refused" && step.reply?.startsWith("4") ? FOR_NOW : step.what);
const senderName = (mail) => mail.sender || "No sender (<>)";
const authorName = (mail) => (mail.is_bounce ? "Notification from this cluster" : mail.header_from || senderName(mail));
const isQueued = (mail) => ["waiting", "held"].includes(mail.state);
const shortMoment = (time) => (day(time) === day(Date.now() / 1000) ? clock(time) : `${day(time).replace(/ \d+$/, "")}, ${clock(time).slice(0, 5)}`);

// What only the queue knows of a held message.
const holdFacts = (message) => ({ held_as: message.held_as, on_hold: message.on_hold, is_user_disabled: message.is_user_disabled, last_reply: message.last_reply });

// The page has one word, `waiting`, for the queue's `queued` and `deferred`.
const fromQueue = (message) => ({ ...message, state: message.state === "held" ? "held" : "waiting", time: message.arrival_time, recipients: [], steps: [] });

const groupsOf = (mail) => mail.recipient_groups ?? [];
const cannotBeTried = (group) => ["suspended", "stopped"].includes(group.cause);
// A message's state is that of its recipients who are not done. A list of returned mail is about the others.
const shownGroup = (mail, listedState) => groupsOf(mail).find((one) => one.state === listedState) ?? groupsOf(mail).find((one) => one.state === mail.state) ?? groupsOf(mail)[0];

// Returns the sentence that says why a group of recipients waits, or "".
function whyWaiting(group) {
  if (!group?.waits_because) return "";
  return group.cause === "deferred" ? `Deferred. Next attempt: ${shortMoment(group.next_attempt)}` : `Waits because ${group.waits_because}.`;
}
// Returns what a row says about the recipients that it does not name, or "".
function othersText(mail, shown) {
  const counts = {}, more = mail.recipient_count - 1;
  for (const group of groupsOf(mail)) if (group.state !== shown.state) counts[group.state] = (counts[group.state] ?? 0) + group.count;
  const states = Object.entries(counts).map(([state, count]) => `${whole(count)} ${state}`).join(", ");
  return more > 0 ? `and ${whole(more)} more${states && `: ${states}`}` : "";
}
function statePill(mail) {
  const state = !mail.id ? stepName(mail.steps[0]) : mail.held_as in STATE_TONES ? mail.held_as : mail.state;
  return pill(STATE_TONES[state] || "", state);
}
// Returns the sentences that say why a message is held, or "".
function whyHeld(mail) {
  if (mail.state !== "held") return "";
  const reason = mail.held_as === "quarantined" && mail.last_reply ? `Quarantined: ${mail.last_reply}` : HOLD_REASONS[mail.held_as];
  const reasons = [mail.on_hold && HOLD_REASONS.operator, mail.is_user_disabled && "Its login is disabled.", reason];
  return [...new Set(reasons.filter(Boolean))].join(" ");
}
function lastReply(mail, group) {
  if (!group) return mail.steps.at(-1)?.reply;
  return group.reply ?? (isQueued(mail) ? null : mail.steps.at(-1)?.text);
}
// The row's id is an attribute, so that `update` never reuses the row for another message.
function mailRow(mail, { listedState, isSelectable, open }) {
  const name = `${moment(mail.time)}: ${mail.id || "a refusal"}, from ${authorName(mail)}`;
  const line = (text, attributes = {}) => (text ? el("p", attributes, isolated(text)) : null), soft = { class: "soft" };
  const hasOtherSender = !mail.is_bounce && mail.header_from && mail.header_from !== mail.sender && mail.sender;
  const hasOtherLogin = mail.user && mail.user !== (mail.header_from || mail.sender);
  const group = shownGroup(mail, listedState), isOfOthers = listedState === "returned" && group?.state === listedState && mail.state !== listedState;
  return el("tr", { "data-id": mail.id },
    el("td", { class: "tick" }, isSelectable ? el("input", { type: "checkbox", value: mail.id, "aria-label": `Select ${name}` }) : null),
    el("td", { class: "when" }, button({ class: "link", "aria-label": name }, shortMoment(mail.time), open)),
    el("td", { class: "state" }, statePill(isOfOthers ? { id: mail.id, state: group.state } : mail)),
    el("td", { class: "from" }, line(authorName(mail)), hasOtherSender ? el("p", soft, "via ", isolated(mail.sender)) : null, hasOtherLogin ? el("p", soft, "login ", isolated(mail.user)) : null),
    el("td", { class: "to" }, line((group ?? mail).recipients[0] ?? "–"), line(othersText(mail, group), { class: "others soft" })),
    el("td", { class: "details" }, line(mail.subject, { class: "subject" }), line(isOfOthers ? "" : whyHeld(mail) || whyWaiting(group), { class: "why" }),
      !isOfOthers && ["operator", "disabled", "quarantined"].includes(mail.held_as) ? null : line(lastReply(mail, group), { class: "reply soft" }),
      mail.key ? el("p", soft, "key ", isolated(mail.key)) : null));
}
