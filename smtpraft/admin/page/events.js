// The events of mail and of changes, from all nodes; and this node's events of Raft, which come with the overview.

const EVENTS_SHOWN = 60;
const CHANGES_AMONG_EVENTS = 20;
const LIST_IN_EVENT_CHARS_MAX = 60;
const EVENTS_EVERY_MS = 5000;
const EVENT_TONES = {
  "outage": "bad", "outage-over": "good", "deferred": "warn", "returned": "bad",
  "leader": "lead", "leader-lost": "bad", "peer-lost": "bad", "taken-over": "bad", "peer-up": "good", "delivers": "good",
};
const AFFECT_MAIL = ["taken-over", "members", "disk", "config"];  // events of Raft that are listed with those of mail too
let fetchedEvents = [];
let streamedEvents = [];
let eventsTurn = 0;
const raftEventIds = new Set();  // behind a proxy, nodes may take turns, and each then sends its events again

function eventRow({ kind, time, text, quorum }, note) {
  const tone = kind === "quorum" ? (quorum ? "good" : "bad") : EVENT_TONES[kind];
  return el("li", { "data-kind": kind }, el("time", { datetime: new Date(time * 1000).toISOString() }, moment(time)),
    el("span", { class: tone, title: text }, isolated(text)), note ? el("small", { title: note }, isolated(note)) : null);
}
// Splits the text of a change before the list of addresses or ids that ends it. A list of up to `charsMax` stays in `head`.
function splitOffList(text, charsMax) {
  const colon = text.indexOf(": "), list = text.slice(colon + 2);
  return colon > 0 && list.includes(", ") && list.length > charsMax ? { head: text.slice(0, colon), list } : { head: text, list: "" };
}
// Leaves out a change's long list. The record of changes has it.
function withoutList(event) {
  const { head, list } = splitOffList(event.text, LIST_IN_EVENT_CHARS_MAX);
  return event.kind === "change" && list ? { ...event, text: head, count: 1 } : event;
}
function drawEvents() {
  const streamed = streamedEvents.filter((event) => event.kind !== "config" || !may("operate"));  // an operator has the record
  const events = [...fetchedEvents, ...streamed].sort((one, other) => other.time - one.time).map(withoutList);
  // An import has a record for each of its batches.
  const isRepeat = (event, newer) => event.kind === "change" && ["text", "author", "sudo_user", "result"].every((field) => event[field] === newer?.[field]);
  const rows = events.filter((event, place) => !isRepeat(event, events[place - 1])).slice(0, EVENTS_SHOWN).map((event) => {
    const more = event.kind === "change" && event.count > 1 && `and ${whole(event.count - 1)} more like it`;
    return eventRow(event, [more, event.result === "unknown" && "result unknown", event.author && `by ${event.author}`, event.sudo_user && `sudo by ${event.sudo_user}`, event.node && `on ${event.node}`].filter(Boolean).join(", "));
  });
  redraw("events", rows);
  $("no-events").hidden = rows.length > 0;
}
async function loadEvents() {
  const mine = ++eventsTurn, answers = await Promise.all([talk("/v1/activity"), ...(may("operate") ? [talk(`/v1/changes?limit=${CHANGES_AMONG_EVENTS}`)] : [])]);
  if (mine !== eventsTurn || !answers[0].ok) return;
  fetchedEvents = answers.flatMap((answer) => answer.events || []);
  drawEvents();
}
function takeRaftEvent(event) {
  if (raftEventIds.has(event.id)) return;
  raftEventIds.add(event.id);
  $("raft-events").prepend(eventRow(event));
  while ($("raft-events").children.length > EVENTS_SHOWN) $("raft-events").lastChild.remove();
  const isBack = event.kind === "delivers" && streamedEvents.some((earlier) => earlier.peer === event.peer);
  if (!AFFECT_MAIL.includes(event.kind) && !isBack) return;
  streamedEvents = [{ ...event, node: null }, ...streamedEvents].slice(0, EVENTS_SHOWN);
  drawEvents();
}
