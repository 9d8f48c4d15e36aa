// The four figures and the charts. Mail is drawn as counts per step, on one scale: accepted mail as a line, and what
// became of mail as stacked bars.

const CHARTS_EVERY_MS = 5000;
const FOR_NOW = "told to retry";  // the name of a refusal with a 4yz reply
const COLOURS = { [FOR_NOW]: 6, accepted: 1, delivered: 2, deferred: 4, returned: 3, refused: 5, "not delivered": 4 };
const STEP_NAMES = { 3: "3 seconds", 60: "minute", 1800: "half hour", 10800: "3 hours" };
const MEANINGS = {
  accepted: "Messages that the cluster took", delivered: "Recipients that got their mail", deferred: "Attempts that failed, and will be repeated",
  returned: "Recipients that failed for good", refused: "Mail that the cluster refused", [FOR_NOW]: "Mail that the cluster refused for now, as the greylist does",
  "not delivered": "Attempts that were deferred, or failed for good",
};
const BAR_PERCENT_MIN = 2;  // a single message shows beside thousands
const charts = {};  // the last answer for each period
const seriesLeftOut = new Set();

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

function drawTiles({ queue, health }) {
  // A figure has the colour of the most serious trouble that is about its mail.
  const toneOf = (...states) => TONES[health.troubles.find((trouble) => trouble.mail_states?.some((state) => states.includes(state)))?.level] ?? "";
  const tile = (name, value, note, href, tone = "") => el("a", { class: `tile ${tone}`, href }, el("p", {}, name), el("strong", {}, value), el("p", {}, note));
  const total = (name) => (charts.hour ? whole(sum(charts.hour[name])) : "–");
  const waiting = waitingIn(queue);
  redraw("tiles", [
    tile("Accepted, last hour", total("accepted"), `messages; ${total("refused")} refused`, "#mail"),
    tile("Delivered, last hour", total("delivered"), `recipients; ${total("returned")} returned`, mailUrl({ state: "delivered" })),
    tile("Waiting", whole(waiting), waiting ? `the oldest for ${span(queue.oldest_age_s)}` : "nothing waits", mailUrl({ state: "waiting" }), toneOf("waiting")),
    tile("Held", whole(queue.held), queue.held ? "not sent until released" : "nothing is held", mailUrl({ state: "held" }), toneOf("kept", "poison")),
  ]);
}
function drawCharts() {
  const chart = charts[chosenPeriod()];
  if (!chart) return;
  $("charts").hidden = !chart.unanswered.length && chart.names.every((name) => !sum(chart[name]));
  $("no-traffic").hidden = !$("charts").hidden;
  const missing = chart.unanswered.length ? ` With the last known counts of ${chart.unanswered.join(", ")}.` : "";
  setText($("chart-note"), `One bar for each ${STEP_NAMES[chart.step_s]}.${missing}`);
  const names = chart.names.filter((name) => ["accepted", "delivered"].includes(name) || sum(chart[name]));
  redraw("chart-legend", $("charts").hidden ? [] : names.map((name) => legendItem(name, sum(chart[name]))));
  drawMailChart(chart, names.filter((name) => !seriesLeftOut.has(name)));
  drawLatency(chart);
}
const stepStart = (chart, at) => chart.end - (chart.accepted.length - at) * chart.step_s;

function legendItem(name, total) {
  return el("li", {}, el("label", { title: `${MEANINGS[name]}. Click to hide or show them.` },
    el("input", { type: "checkbox", value: name, checked: seriesLeftOut.has(name) ? null : "" }),
    el("i", { class: `k${COLOURS[name]}${name === "accepted" ? " line" : ""}` }), el("b", {}, whole(total)), ` ${name}`));
}
// Returns the top of a scale for counts up to `peak`: a round number whose half is whole.
function countScaleTop(peak) {
  if (peak <= 10) return Math.max(4, 2 * Math.ceil(peak / 2));
  const power = 10 ** Math.floor(Math.log10(peak));
  return [10, 12, 16, 20, 30, 40, 50, 60, 80, 100].map((tenths) => (tenths * power) / 10).find((top) => top >= peak);
}
function emptyPlot(steps, label) {
  const plot = svg("svg", { class: "lines", viewBox: `0 0 ${steps} 100`, preserveAspectRatio: "none", role: "img", "aria-label": label });
  for (const y of [0, 50, 100]) plot.append(svg("path", { class: "grid", d: `M0 ${y}H${steps}` }));
  return plot;
}
const scaleLabels = (top, format) => el("p", { class: "scale" }, ...[top, top / 2, 0].map((value) => el("span", {}, format(value))));

function drawMailChart(chart, names) {
  const steps = chart.accepted.length, stacked = names.filter((name) => name !== "accepted"), hasLine = names.includes("accepted");
  const peak = Math.max(...chart.accepted.map((accepted, at) => Math.max(hasLine ? accepted : 0, sum(stacked.map((name) => chart[name][at])))));
  const top = countScaleTop(peak), plot = emptyPlot(steps, `${names.map((name) => `${sum(chart[name])} ${name}`).join(", ")}; at most ${peak} in one step`);
  const floors = Array(steps).fill(100);
  for (const name of stacked) {
    const bars = svg("g", { class: `f${COLOURS[name]}`, "data-series": name });
    chart[name].forEach((value, at) => {
      if (!value) return;
      const height = Math.max(BAR_PERCENT_MIN, (100 * value) / top);
      floors[at] -= height;
      bars.append(svg("rect", { x: at + 0.14, width: 0.72, y: floors[at].toFixed(2), height: height.toFixed(2) }));
    });
    plot.append(bars);
  }
  const points = chart.accepted.map((value, at) => `${at + 0.5} ${(100 - (100 * value) / top).toFixed(2)}`);
  if (hasLine) plot.append(svg("path", { class: "s1", "data-series": "accepted", d: `M${points.join("L")}` }));
  for (let at = 0; at < steps; at++) {
    const column = svg("rect", { class: "column", x: at, width: 1, y: 0, height: 100 });
    column.append(svg("title", {}, [moment(stepStart(chart, at)), ...names.map((name) => `${whole(chart[name][at])} ${name}`)].join("\n")));
    plot.append(column);
  }
  redraw("chart-mail", [scaleLabels(top, whole), el("div", { class: "canvas" }, plot, ...lossMarks(chart)), el("span"), timeAxis(chart)]);
}
// Marks the time at which each missing node was lost.
function lossMarks(chart) {
  const start = stepStart(chart, 0);
  return (last?.nodes ?? []).filter((node) => node.state !== "up" && node.since > start).map((node, place) => {
    const mark = el("span", { class: "loss" }, `${node.id} lost`), percent = Math.min(100, (100 * (node.since - start)) / (chart.end - start));
    mark.style.right = `${(100 - percent).toFixed(1)}%`;
    mark.style.paddingTop = `${1.3 * place}em`;
    return mark;
  });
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
  const plot = emptyPlot(steps, `Time to accept a message, on a scale up to ${ms(top)} ms`);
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
  const medians = chart.ack_p50_ms.filter((value) => value !== null).sort((one, other) => one - other);
  setText($("latency-usual"), medians.length ? `: usually ${ms(medians[Math.floor(medians.length / 2)])} ms` : "");
  redraw("chart-ack", [scaleLabels(top, (value) => `${ms(value)} ms`), el("div", { class: "canvas" }, plot), el("span"), timeAxis(chart)]);
}
$("periods").addEventListener("change", () => { drawCharts(); loadCharts(); });
$("chart-legend").addEventListener("change", ({ target }) => {
  if (target.checked) seriesLeftOut.delete(target.value); else seriesLeftOut.add(target.value);
  drawCharts();
});
