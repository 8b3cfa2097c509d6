// Charts of the last ten minutes. The nodes keep the samples, so they begin before the page was opened.

import { el, render, write } from "./dom.js";

const HISTORY_US = 6e8;
const [CHART_WIDTH, CHART_HEIGHT, CHART_LEFT, CHART_TOP, CHART_BOTTOM] = [320, 112, 44, 8, 20];
// Colours and dashes of the nodes' lines repeat after this many.
const SERIES_STYLES = 6;

const rate = (name) => (now, before) => ((now[name] - before[name]) * 1e6) / (now.at_us - before.at_us);
const CHARTS = [
  { id: "commands", title: "Commands executed", unit: "per second", value: rate("applied_commands") },
  { id: "latency", title: "Mean latency of requests", unit: "ms", value: (now, before) => (now.answered_us - before.answered_us) / (now.answered - before.answered) / 1000 },
  { id: "fsync", title: "Latest fsync", unit: "ms", value: (now) => now.fsync_last_us / 1000 },
  { id: "messages", title: "Messages sent", unit: "per second", value: rate("messages_sent") },
  { id: "elections", title: "Leaders seen", unit: "since the node started", value: (now) => now.leader_changes },
];

export class Charts {
  constructor(element) {
    // For each node: its last sample, and points that each have a time and a value for each chart.
    Object.assign(this, { element, series: new Map(), newest: 0 });
  }

  // `samples` has the new ones of each node, by its id.
  add(samples) {
    for (const [id, list] of Object.entries(samples)) {
      const series = this.series.get(id) ?? this.series.set(id, { before: null, points: [] }).get(id);
      for (const now of list) {
        // The counters of a node that has restarted begin again, which leaves a gap.
        const follows = series.before && now.messages_sent >= series.before.messages_sent && now.at_us - series.before.at_us < 3e6;
        series.points.push([now.at_us, ...CHARTS.map(({ value }) => (follows ? value(now, series.before) : NaN))]);
        series.before = now;
        this.newest = Math.max(this.newest, now.at_us);
      }
      while (series.points[0]?.[0] < this.newest - HISTORY_US) series.points.shift();
    }
  }

  draw() {
    const all = [...this.series].sort(([a], [b]) => a - b);
    const known = (this.newest - Math.min(...all.map(([, { points }]) => points[0]?.[0] ?? Infinity))) / 1e6;
    const seconds = [60, 120, 240].find((span) => span >= known) ?? HISTORY_US / 1e6;
    // Each redrawing leaves garbage, so the lines move in steps of a few pixels.
    const step = `${Math.floor(this.newest / 1e6 / (seconds / 60))} ${all.length}`;
    if (step === this.step) return;
    this.step = step;
    const tops = CHARTS.map((_, n) => topOf(all, n + 1));
    // Browsers are slow to free elements, so only the lines and the numbers change.
    render(this.element, [all.map(([id]) => id), seconds, tops], () => [
      el("p", { class: "legend" }, all.map(([id]) => el("span", {},
        el("svg", { viewBox: "0 0 22 8", "aria-hidden": "true" }, el("path", { class: `series series-${id % SERIES_STYLES}`, d: "M0 4h22" })), `node ${id}`))),
      CHARTS.map((chart, n) => drawAxes(chart, all.map(([id]) => id), seconds, tops[n])),
    ]);
    this.element.querySelectorAll("figure").forEach((figure, n) => {
      const latest = all.map(([, { points }]) => points.at(-1)?.[n + 1]).filter(Number.isFinite);
      write(figure.querySelector("figcaption span"), latest.length ? shortNumber(Math.max(...latest)) : "–");
      figure.querySelectorAll(".series").forEach((line, node) => line.setAttribute("d", this.pathOf(all[node][1].points, n + 1, seconds, tops[n])));
    });
  }

  // A single value is a short dash.
  pathOf(points, column, seconds, top) {
    const has = (n) => Number.isFinite(points[n]?.[column]);
    return points.map((point, n) => (has(n) ? `${has(n - 1) ? "L" : "M"}${chartX((this.newest - point[0]) / 1e6 / seconds)} ${chartY(point[column] / top)}${has(n + 1) ? "" : "h2"}` : "")).join("");
  }
}

// The positions of a share of the time span, counted back from now, and of a share of the highest value.
const chartX = (share) => Math.round(CHART_LEFT + (1 - share) * (CHART_WIDTH - CHART_LEFT - 16));
const chartY = (share) => Math.round(CHART_TOP + (1 - share) * (CHART_HEIGHT - CHART_TOP - CHART_BOTTOM));

// A round number that no value exceeds.
function topOf(all, column) {
  const highest = all.reduce((most, [, { points }]) => points.reduce((own, point) => (point[column] > own ? point[column] : own), most), 1);
  const power = 10 ** Math.floor(Math.log10(highest));
  return [2, 4, 6, 10].map((digit) => digit * power).find((limit) => limit >= highest);
}

function drawAxes({ id, title, unit }, nodes, seconds, top) {
  const ago = (time) => (time === 0 ? "now" : time % 60 ? `−${time} s` : `−${time / 60} min`);
  return el("figure", {},
    el("figcaption", {}, el("b", {}, title), `, ${unit} `, el("span", { id: `${id}-now`, title: "The highest value at the right edge" })),
    el("svg", { viewBox: `0 0 ${CHART_WIDTH} ${CHART_HEIGHT}`, role: "img", "aria-label": `${title} over time, for each node` },
      [0, 0.5, 1].map((share) => [el("line", { x1: CHART_LEFT, x2: chartX(0), y1: chartY(share), y2: chartY(share) }),
        el("text", { class: "value", x: CHART_LEFT - 5, y: chartY(share) }, shortNumber(share * top)),
        el("text", { x: chartX(share), y: CHART_HEIGHT - 8 }, ago(share * seconds))]),
      nodes.map((node) => el("path", { class: `series series-${node % SERIES_STYLES}` }))));
}

function shortNumber(value) {
  return value >= 1e4 ? `${Math.round(value / 1e3)}k` : String(Number(value.toFixed(value < 10 ? 2 : 0)));
}
