// Small charts of the last minutes.

import { byId, colour, el, fill, grouped, hasChanged, watchVisibility, write } from "./dom.js";

const POINTS = 300;
const HEIGHT = 56;
const COLOURS = ["order", "client", "commit", "state", "election", "heartbeat", "accept", "bad"];

const CHARTS = [
  { id: "commands", title: "commands per second", value: (now, before, seconds) => (now.applied_commands - before.applied_commands) / seconds },
  { id: "latency", title: "mean latency of requests, ms",
    value: (now, before) => (now.answered > before.answered ? (now.answered_us - before.answered_us) / (now.answered - before.answered) / 1000 : NaN) },
  { id: "elections", title: "new leaders seen since the start", value: (now) => now.leader_changes },
  { id: "fsync", title: "latest fsync, ms", value: (now) => now.fsync_last_us / 1000 },
  { id: "fsyncs", title: "fsyncs per second", value: (now, before, seconds) => (now.fsyncs - before.fsyncs) / seconds },
  { id: "messages", title: "messages sent per second", value: (now, before, seconds) => (now.messages_sent - before.messages_sent) / seconds },
];

export class Charts {
  constructor(element) {
    // For each chart and node, the values from the oldest to the newest; NaN where none is known.
    this.series = new Map();
    this.isVisible = watchVisibility(element);
    this.before = new Map();
    this.legend = el("p", { class: "help legend" });
    element.replaceChildren(this.legend, ...CHARTS.map(({ id, title }) => el("figure", {},
      el("figcaption", {}, title, " ", el("output", { id: `${id}-now`, "aria-live": "off" })),
      el("canvas", { id: `${id}-chart`, role: "img", "aria-label": title }))));
  }

  clear() {
    this.series.clear();
    this.before.clear();
  }

  add(status) {
    const at = performance.now();
    for (const node of status.nodes) {
      const before = this.before.get(node.id);
      this.before.set(node.id, { at, counters: node.counters });
      const restarted = before?.counters && node.counters && node.counters.fsyncs < before.counters.fsyncs;
      for (const chart of CHARTS) {
        const key = `${chart.id} ${node.id}`;
        const points = this.series.get(key) ?? new Float32Array(POINTS).fill(NaN);
        const known = node.counters && before?.counters && !restarted;
        points.copyWithin(0, 1);
        points[POINTS - 1] = known ? chart.value(node.counters, before.counters, (at - before.at) / 1000) : NaN;
        this.series.set(key, points);
      }
    }
    this.draw(status.nodes.map((node) => node.id));
  }

  draw(ids) {
    if (hasChanged(this.legend, ids)) fill(this.legend, ...ids.map(legendOf));
    const charts = CHARTS.map(({ id }) => [id, ids.map((node) => this.series.get(`${id} ${node}`))]);
    // All drawing comes before all writing: a canvas that is measured after a change of text causes another layout.
    if (this.isVisible()) for (const [id, all] of charts) drawChart(byId(`${id}-chart`), all);
    for (const [id, all] of charts) {
      const latest = all.map((points) => points[POINTS - 1]).filter(Number.isFinite);
      write(byId(`${id}-now`), latest.length ? `up to ${short(Math.max(...latest))}` : "–");
    }
  }
}

function legendOf(id, n) {
  const name = el("span", {}, `node ${id}`);
  name.style.setProperty("--group", `var(--${COLOURS[n % COLOURS.length]})`);
  return name;
}

function drawChart(canvas, all) {
  const [scale, width] = [window.devicePixelRatio || 1, canvas.clientWidth || 200];
  const [wide, high] = [Math.round(width * scale), Math.round(HEIGHT * scale)];
  if (canvas.width !== wide || canvas.height !== high) [canvas.width, canvas.height] = [wide, high];
  const pen = canvas.getContext("2d");
  pen.setTransform(scale, 0, 0, scale, 0, 0);
  pen.clearRect(0, 0, width, HEIGHT);
  const highest = Math.max(...all.map(highestOf));
  pen.lineWidth = 1;
  all.forEach((points, n) => {
    pen.strokeStyle = colour(COLOURS[n % COLOURS.length]);
    drawLine(pen, points, width, highest);
  });
  pen.fillStyle = colour("faint");
  pen.font = "10px system-ui, sans-serif";
  pen.fillText(short(highest), 2, 10);
}

function highestOf(points) {
  let highest = 1;
  for (let at = 0; at < POINTS; at += 1) if (points[at] > highest) highest = points[at];
  return highest;
}

function drawLine(pen, points, width, highest) {
  pen.beginPath();
  for (let at = 0; at < POINTS; at += 1) {
    if (Number.isNaN(points[at])) continue;
    const x = (at * width) / POINTS;
    const y = HEIGHT - 2 - (points[at] / highest) * (HEIGHT - 6);
    // A single value is a short dash.
    if (at === 0 || Number.isNaN(points[at - 1])) pen.moveTo(x - 2, y);
    pen.lineTo(x, y);
  }
  pen.stroke();
}

function short(value) {
  return value < 10 ? String(Number(value.toFixed(2))) : grouped(value);
}
