// Small charts of the last minutes.

import { byId, colour, el, fill, write } from "./dom.js";

const POINTS = 300;
const COLOURS = ["order", "client", "commit", "state", "election", "heartbeat", "accept", "bad"];

const CHARTS = [
  { id: "commands", title: "commands per second", value: (now, before, seconds) => (now.applied_commands - before.applied_commands) / seconds },
  { id: "latency", title: "mean latency of requests, ms",
    value: (now, before) => (now.answered > before.answered ? (now.answered_us - before.answered_us) / (now.answered - before.answered) / 1000 : null) },
  { id: "elections", title: "new leaders seen since the start", value: (now) => now.leader_changes },
  { id: "fsync", title: "latest fsync, ms", value: (now) => now.fsync_last_us / 1000 },
  { id: "fsyncs", title: "fsyncs per second", value: (now, before, seconds) => (now.fsyncs - before.fsyncs) / seconds },
  { id: "messages", title: "messages sent per second", value: (now, before, seconds) => (now.messages_sent - before.messages_sent) / seconds },
];

export class Charts {
  constructor(element) {
    this.series = new Map();
    this.before = new Map();
    this.legend = el("p", { class: "help legend" });
    element.replaceChildren(this.legend, ...CHARTS.map(({ id, title }) => el("figure", {},
      el("figcaption", {}, title, " ", el("output", { id: `${id}-now` })),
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
        const points = this.series.get(key) ?? [];
        const known = node.counters && before?.counters && !restarted;
        points.push(known ? chart.value(node.counters, before.counters, (at - before.at) / 1000) : null);
        this.series.set(key, points.slice(-POINTS));
      }
    }
    this.draw(status.nodes.map((node) => node.id));
  }

  draw(ids) {
    fill(this.legend, ...ids.map((id, n) => {
      const name = el("span", {}, `node ${id}`);
      name.style.setProperty("--group", `var(--${COLOURS[n % COLOURS.length]})`);
      return name;
    }));
    for (const { id } of CHARTS) {
      const canvas = byId(`${id}-chart`);
      const [scale, width, height] = [window.devicePixelRatio || 1, canvas.clientWidth || 200, 56];
      const [wide, high] = [Math.round(width * scale), Math.round(height * scale)];
      if (canvas.width !== wide || canvas.height !== high) [canvas.width, canvas.height] = [wide, high];
      const pen = canvas.getContext("2d");
      pen.setTransform(scale, 0, 0, scale, 0, 0);
      pen.clearRect(0, 0, width, height);
      const all = ids.map((node) => this.series.get(`${id} ${node}`) ?? []);
      const highest = Math.max(1, ...all.flat().filter((value) => value != null));
      all.forEach((points, n) => {
        pen.strokeStyle = colour(COLOURS[n % COLOURS.length]);
        pen.lineWidth = 1.4;
        pen.beginPath();
        points.forEach((value, at) => {
          const x = width - (points.length - at) * (width / POINTS);
          if (value == null) return;
          const y = height - 2 - (value / highest) * (height - 6);
          // A single value is a short dash.
          if (points[at - 1] == null) pen.moveTo(x - 2, y);
          pen.lineTo(x, y);
        });
        pen.stroke();
      });
      pen.fillStyle = colour("faint");
      pen.font = "10px system-ui, sans-serif";
      pen.fillText(short(highest), 2, 10);
      const latest = all.map((points) => points.at(-1)).filter((value) => value != null);
      const most = latest.length ? Math.max(...latest) : null;
      write(byId(`${id}-now`), most == null ? "–" : `up to ${short(most)}`);
    }
  }
}

function short(value) {
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });
}
