// The dialog with one message's story and its actions.

const STEP_TONES = { [FOR_NOW]: "warn", delivered: "good", deferred: "warn", failed: "bad", expired: "bad", refused: "bad" };
let story = null;  // the dialog's content: the queue id, the result, the header fields

function openStory(id, result) {
  story = { id, result, headers: null, turn: 0 };
  setText($("message-title"), id ? `Message ${id}` : "A refusal");
  setText($("message-status"), "");
  fill("message-actions", []);
  fill("message-body", [empty("Asking all nodes…")]);
  $("message").showModal();
  if (result) drawStory();
  if (id) loadStory();
}
async function loadStory() {
  const mine = story, turn = ++mine.turn, answer = await findMessage(mine.id, mine.result?.about);
  if (mine !== story || turn !== mine.turn) return;
  if (!answer.result) {
    fill("message-actions", []);
    fill("message-body", [empty(answer.ok ? "It has left the queue, and no node has its history" : errorOf(answer))]);
    return;
  }
  mine.result = answer.result;
  drawStory();
  replaceResult(answer.result);
}
// Only on a click: the record of changes names whoever reads a header.
async function loadHeaders() {
  const mine = story, answer = await talk(`/v1/queue/${mine.id}/headers`);
  if (mine !== story) return;
  setText($("message-status"), answer.ok ? "" : errorOf(answer));
  mine.headers = answer.headers;
  drawStory();
}
function drawStory() {
  const { result, headers } = story, foreign = (text) => text && isolated(text);
  const more = result.recipient_count - result.recipients.length;
  redraw("message-body", [
    pairs([
      ["State", statePill(result)], ["State and story of", foreign(result.about)], ["Refused by", foreign(result.rule)],
      ["Subject", foreign(result.subject)], ["From", foreign(result.header_from)], ["Envelope sender", senderOf(result)],
      ["To", result.recipients.length && el("ul", {}, ...result.recipients.map((one) => el("li", {}, isolated(one))), more > 0 ? el("li", {}, `and ${whole(more)} more`) : null)],
      ["Message-ID", foreign(result.message_id)], ["Idempotency key", foreign(result.key)], ["Client", foreign([result.client, result.helo && `(${result.helo})`].filter(Boolean).join(" "))],
      ["Login", foreign(result.user)], ["TLS", foreign(result.tls)], ["Sender checks", foreign(result.sender_checks)], ["Size", result.size_bytes && bytes(result.size_bytes)],
    ]),
    el("h3", {}, "Its story"),
    el("ol", { class: "steps" }, ...result.steps.map((step) => el("li", {},
      el("span", { class: "soft" }, step.time ? moment(step.time) : ""), el("b", { class: STEP_TONES[stepName(step)] }, stepName(step)),
      el("span", {}, step.node ? `${step.node}: ` : "", isolated(step.text))))),
    ...(headers ? [el("h3", {}, "Its header"), el("pre", { id: "message-header", tabindex: 0 }, ...headers.map(([name, value]) => el("p", {}, el("b", {}, isolated(name), ": "), isolated(value))))] : []),
    ...(!headers && may("operate") && isQueued(result) ? [el("p", { class: "reveal soft" }, button({ class: "link" }, "Show its header", loadHeaders), " The record of changes notes that you have read it.")] : []),
  ]);
  redraw("message-actions", [...listButtons(result), ...(isQueued(result) ? actionsOf(result) : [])]);
  if ($("message").open && !document.activeElement.closest("dialog")) $("message-close").focus();
}

// ---- retry, hold, release and delete ----
function actionsOf(result) {
  const { id, state } = result;
  const action = (text, name, done, attributes = {}) => button(attributes, text, async () => {
    const mine = story, answer = await talk(`/v1/queue/${name}`, { ids: [id] });
    if (mine === story) afterAction(answer, done);
  });
  const isWaiting = state === "waiting", primary = { class: "primary" };
  return [
    may("operate") && button({ class: "wrong" }, "Delete…", () => askToDelete(id)),
    may("operate") && isWaiting && action("Hold", "hold", "Held."),
    may("helpdesk") && isWaiting && action("Retry now", "flush", "It is tried again now.", primary),
    mayRelease(result) && action("Release", "release", "Released.", primary),
    may("helpdesk") && !isWaiting && !mayRelease(result) && el("span", { class: "soft" }, "Only an operator can release it."),
  ].filter(Boolean);
}
function askToDelete(id) {
  let answer = null;
  askToChange({
    title: `Delete ${id}?`, note: "The recipients that still wait will not get it, and its sender is not notified. This cannot be undone.", button: "Delete",
    run: async () => (answer = await talk("/v1/queue/delete", { ids: [id] })), after: () => afterAction(answer, "Deleted."),
  });
}
function afterAction(answer, done) {
  setText($("message-status"), !answer.ok ? errorOf(answer) : answer.changed ? done : "Nothing changed: its state is another by now.");
  loadStory();
  loadQueue(true);
}
poll("mail", () => $("message").open && story.result && isQueued(story.result) && loadStory(), QUEUE_EVERY_MS);
