// The tiles and the charts. Mail is drawn as counts per step, so that a single message shows.

const CHARTS_EVERY_MS = 5000;
const FOR_NOW = "told to retry";  // the name of a refusal with a 4yz reply
const COLOURS = { [FOR_NOW]: 4, accepted: 1, delivered: 2, deferred: 4, returned: 3, refused: 5, "not delivered": 4 };
const STEP_NAMES = { 3: "3 seconds", 60: "minute", 1800: "half hour", 10800: "3 hours" };
const charts = {};  // the last answer for each period

const chosenPeriod = () => document.querySelector("[name=period]:checked").value;
const sum = (values) => values.reduce((total, value) => total + value, 0);

async function loadCharts() {
  await Promise.all([...new Set(["hour", chosenPeriod()])].filter((period) => period !== "live").map(async (period) => {
    const answer = await talk(`/v1/charts?period=${period}`);
    if (!answer.ok) return;
    const refused = answer.refused.map((count, at) => Math.max(0, count - answer.refused_for_now[at]));
    const delivered = answer.delivered.map((count, at) => count - (answer.notifications?.[at] ?? 0));  // as in the headline
    charts[period] = { ...answer, delivered, refused, [FOR_NOW]: answer.refused_for_now, names: ["accepted", "delivered", "deferred", "returned", "refused", FOR_NOW] };
  }));
  if (last) drawTiles(last);
  drawCharts();
}
function takeLiveChart(history) {
  const counts = (rates) => rates.map((rate) => Math.round(rate * history.step_s));
  charts.live = {
    ...history, accepted: counts(history.accepted), delivered: counts(history.delivered), "not delivered": counts(history.failed),
    names: ["accepted", "delivered", "not delivered"], unanswered: [],
  };
}

function drawTiles({ queue }) {
  const tile = (name, value, note) => el("div", { class: "tile" }, el("p", {}, name), el("strong", {}, value), el("p", {}, note));
  const total = (name) => (charts.hour ? whole(sum(charts.hour[name])) : "–");
  const waiting = queue.queued + queue.deferred;
  redraw("tiles", [
    tile("Accepted, last hour", total("accepted"), `messages; ${total("refused")} refused`),
    tile("Delivered, last hour", total("delivered"), `recipients; ${total("returned")} returned`),
    tile("Waiting", whole(waiting), `${queue.held ? `and ${whole(queue.held)} held; ` : ""}${bytes(queue.bytes)} in the queue`),
    tile("Longest wait", waiting ? span(queue.oldest_age_s) : "–", waiting ? `${whole(queue.deferred)} deferred` : "nothing waits"),
  ]);
}
function drawCharts() {
  const chart = charts[chosenPeriod()];
  if (!chart) return;
  $("charts").hidden = !chart.unanswered.length && chart.names.every((name) => !sum(chart[name]));
  $("no-traffic").hidden = !$("charts").hidden;
  const missing = chart.unanswered.length ? ` Last known counts of ${chart.unanswered.join(", ")}.` : "";
  setText($("chart-note"), `One bar for each ${STEP_NAMES[chart.step_s]}; each row has its own scale.${missing}`);
  redraw("chart-mail", [...chart.names.map((name) => barRow(chart, name)), el("div", { class: "strip" }, el("span"), timeAxis(chart))]);
  drawLatency(chart);
}
const stepStart = (chart, at) => chart.end - (chart.accepted.length - at) * chart.step_s;

function barRow(chart, name) {
  const values = chart[name], peak = Math.max(...values), height = 30;
  const bars = svg("svg", { viewBox: `0 0 ${values.length} ${height}`, preserveAspectRatio: "none", class: `bars f${COLOURS[name]}`, role: "img", "aria-label": `${name}: at most ${peak} in one step` });
  values.forEach((value, at) => {
    if (!value) return;
    const tall = Math.max(1.5, (height * value) / Math.max(peak, 4));  // a lone message is a short bar
    const bar = svg("rect", { x: at + 0.12, width: 0.76, y: height - tall, height: tall });
    bar.append(svg("title", {}, `${moment(stepStart(chart, at))}: ${whole(value)} ${name}`));
    bars.append(bar);
  });
  return el("div", { class: "strip", "data-series": name }, el("p", {}, el("b", {}, whole(sum(values))), name), bars, el("small", {}, peak ? `peak ${whole(peak)}` : ""));
}
function timeAxis(chart) {
  const steps = chart.accepted.length, isWeek = steps * chart.step_s > 86400;
  const label = (time) => (isWeek ? day(time).replace(/ \d+$/, "") : clock(time).slice(0, 5));
  return el("p", { class: "axis" }, ...[label(stepStart(chart, 0)), label(stepStart(chart, steps / 2)), "now"].map((text) => el("span", {}, text)));
}

// Returns the top of a scale for the usual values: at most three times their upper quartile, rounded up.
function scaleTop(values) {
  const sorted = values.filter((value) => value !== null).sort((one, other) => one - other);
  const top = Math.min(sorted.at(-1), 3 * sorted[Math.floor(0.75 * (sorted.length - 1))]);
  if (!(top > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(top));
  return [1, 2, 3, 5, 10].map((step) => step * power).find((step) => step >= top);
}
function drawLatency(chart) {
  const top = scaleTop(chart.ack_p99_ms), steps = chart.ack_p99_ms.length;
  const plot = svg("svg", { class: "lines", viewBox: `0 0 ${steps} 100`, preserveAspectRatio: "none", role: "img", "aria-label": `Time from the final dot to 250, on a scale up to ${ms(top)} ms` });
  for (const y of [0, 50, 100]) plot.append(svg("path", { class: "grid", d: `M0 ${y}H${steps}` }));
  for (const [values, colour] of [[chart.ack_p99_ms, 3], [chart.ack_p50_ms, 1]]) {
    const point = (at) => `${at + 0.5} ${(100 - (100 * Math.min(values[at], top)) / top).toFixed(1)}`;
    const isKnown = (at) => values[at] !== null && values[at] !== undefined;
    const path = (piece) => values.map((_, at) => (isKnown(at) ? piece(at) : "")).join("");
    plot.append(
      svg("path", { class: `s${colour}`, d: path((at) => `${isKnown(at - 1) ? "L" : "M"}${point(at)}`) }),
      svg("path", { class: `s${colour} dots`, d: path((at) => (values[at] > top || !(isKnown(at - 1) || isKnown(at + 1)) ? `M${point(at)}h.001` : "")) }),
    );
  }
  const above = chart.ack_p99_ms.filter((value) => value > top);
  const note = above.length ? `${counted(above.length, "value lies", "values lie")} above the scale, up to ${ms(Math.max(...above))} ms.` : "";
  setText($("latency-note"), chart.ack_p99_ms.some((value) => value !== null) ? note : "No mail in this time.");
  redraw("chart-ack", [el("p", { class: "scale" }, ...[top, top / 2, 0].map((value) => el("span", {}, `${ms(value)} ms`))), plot, el("span"), timeAxis(chart)]);
}
$("periods").addEventListener("change", () => { drawCharts(); loadCharts(); });
