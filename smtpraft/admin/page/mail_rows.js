// One message or refusal as the view Mail names it: its state, its sender, why it is held, and its row in a list.
// A `mail` is a result of /v1/search. `fromQueue` gives a message of /v1/queue the same form.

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

// The page has one word, `waiting`, for the queue's `queued` and `deferred`. A recipient that ends in `wanted` comes first.
function fromQueue(message, wanted) {
  const open = message.recipients.filter((one) => ["queued", "deferred"].includes(one.state));
  const first = open.find((one) => wanted && one.address.toLowerCase().endsWith(wanted.toLowerCase())) ?? open[0] ?? message.recipients[0];
  return { ...message, state: message.state === "held" ? "held" : "waiting", time: message.arrival_time, recipients: first ? [first.address] : [], steps: [], last_reply: first?.last_reply ?? message.last_reply };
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
function lastReply(mail) {
  const bounce = mail.state === "returned" && mail.steps.findLast((step) => step.what === "bounced");
  if (bounce) return bounce.reply ?? bounce.text;
  return mail.last_reply ?? mail.steps.findLast((step) => step.reply)?.reply ?? (isQueued(mail) ? null : mail.steps.at(-1)?.text);
}
// The row's id is an attribute, so that `update` never reuses the row for another message.
function mailRow(mail, { isSelectable, open }) {
  const name = `${moment(mail.time)}: ${mail.id || "a refusal"}, from ${authorName(mail)}`;
  const line = (text, attributes = {}) => (text ? el("p", attributes, isolated(text)) : null), soft = { class: "soft" };
  const hasOtherSender = !mail.is_bounce && mail.header_from && mail.header_from !== mail.sender && mail.sender;
  const hasOtherLogin = mail.user && mail.user !== (mail.header_from || mail.sender);
  const isDeferred = mail.state === "waiting" && mail.next_attempt;
  return el("tr", { "data-id": mail.id },
    el("td", { class: "tick" }, isSelectable ? el("input", { type: "checkbox", value: mail.id, "aria-label": `Select ${name}` }) : null),
    el("td", { class: "when" }, button({ class: "link", "aria-label": name }, shortMoment(mail.time), open)),
    el("td", { class: "state" }, statePill(mail)),
    el("td", { class: "from" }, line(authorName(mail)), hasOtherSender ? el("p", soft, "via ", isolated(mail.sender)) : null, hasOtherLogin ? el("p", soft, "login ", isolated(mail.user)) : null),
    el("td", { class: "to" }, line(mail.recipients[0] ?? "–"), mail.recipient_count > 1 ? el("p", soft, `and ${whole(mail.recipient_count - 1)} more`) : null),
    el("td", { class: "details" }, line(mail.subject, { class: "subject" }), line(whyHeld(mail), { class: "why" }),
      ["operator", "disabled", "quarantined"].includes(mail.held_as) ? null : line(lastReply(mail), { class: "reply soft" }),
      isDeferred ? el("p", soft, `Next attempt: ${shortMoment(mail.next_attempt)}`) : null, mail.key ? el("p", soft, "key ", isolated(mail.key)) : null));
}
