// Charts of the last ten minutes. The nodes keep the samples, so they begin before the page was opened.

import { el, render, required, write } from "./dom.js";

const HISTORY_US = 600_000_000;
/** Samples that are this far apart leave a gap in the lines. */
const SAMPLE_GAP_US = 3_000_000;
const CHART_WIDTH = 320;
const CHART_HEIGHT = 112;
const CHART_MARGIN = { left: 44, right: 16, top: 8, bottom: 20 };
/** The number of different colours and dashes for the nodes' lines. */
const SERIES_STYLES = 6;

/** @typedef {{ id: string, title: string, unit: string, value: (now: Sample, before: Sample) => number }} Chart */

/**
 * The data of one node.
 * @typedef {object} Series
 * @property {NodeId} node
 * @property {Sample | null} lastSample
 * @property {{ at_us: number, values: number[] }[]} points Each point has a value for each chart; `NaN` is a gap.
 */

/** @type {Chart[]} */
const CHARTS = [
  { id: "commands", title: "Commands executed", unit: "per second", value: rateOf("applied_commands") },
  { id: "latency", title: "Mean latency of requests", unit: "ms", value: meanLatency },
  { id: "fsync", title: "Latest fsync", unit: "ms", value: (now) => now.fsync_last_us / 1000 },
  { id: "messages", title: "Messages sent", unit: "per second", value: rateOf("messages_sent") },
  { id: "elections", title: "Leaders seen", unit: "apart from planned turns", value: (now) => now.leader_changes },
];

export class Charts {
  /** The time of the newest sample. */
  newest_us = 0;
  /** @type {Series[]} */
  #series = [];
  #drawnStep = "";

  /** @param {HTMLElement} container */
  constructor(container) {
    this.container = container;
  }

  /** @param {SamplesByNode} newSamples */
  add(newSamples) {
    for (const [id, samples] of Object.entries(newSamples)) {
      const series = this.#seriesOf(Number(id));
      const { points } = series;
      for (const sample of samples) {
        points.push({ at_us: sample.at_us, values: chartValues(sample, series.lastSample) });
        series.lastSample = sample;
        this.newest_us = Math.max(this.newest_us, sample.at_us);
      }
      while (points.length > 0 && points[0].at_us < this.newest_us - HISTORY_US) points.shift();
    }
  }

  /**
   * @param {NodeId} node
   * @returns {Series}
   */
  #seriesOf(node) {
    const known = this.#series.find((series) => series.node === node);
    if (known) return known;
    const series = { node, lastSample: null, points: [] };
    this.#series.push(series);
    this.#series.sort((a, b) => a.node - b.node);
    return series;
  }

  draw() {
    const seconds = this.#visibleSeconds();
    const nodes = this.#series.map(({ node }) => node);
    // Each redrawing leaves garbage, so the lines move in steps of a few pixels.
    const secondsPerStep = seconds / 60;
    const step = `${Math.floor(this.newest_us / 1e6 / secondsPerStep)} ${nodes.length}`;
    if (step === this.#drawnStep) return;
    this.#drawnStep = step;

    const tops = CHARTS.map((_, n) => this.#topOf(n));
    // Browsers are slow to free elements, so only the lines and the numbers change.
    render(this.container, [nodes, seconds, tops], () => [
      drawLegend(nodes),
      CHARTS.map((chart, n) => drawEmptyChart(chart, nodes, seconds, tops[n])),
    ]);
    for (const [chart, figure] of this.container.querySelectorAll("figure").entries()) {
      write(required(figure.querySelector("figcaption span")), this.#latestText(chart));
      for (const [n, line] of figure.querySelectorAll(".series").entries()) {
        line.setAttribute("d", this.#pathOf(this.#series[n], chart, seconds, tops[chart]));
      }
    }
  }

  #visibleSeconds() {
    const oldest_us = Math.min(...this.#series.map(({ points }) => points[0]?.at_us ?? Infinity));
    const known = (this.newest_us - oldest_us) / 1e6;
    return [60, 120, 240].find((seconds) => seconds >= known) ?? HISTORY_US / 1e6;
  }

  /**
   * A round number that no value of a chart exceeds.
   * @param {number} chart A position in `CHARTS`.
   */
  #topOf(chart) {
    let highest = 1;
    for (const { points } of this.#series) {
      for (const { values } of points) {
        if (values[chart] > highest) highest = values[chart];
      }
    }
    const power = 10 ** Math.floor(Math.log10(highest));
    const factor = [2, 4, 6].find((digit) => digit * power >= highest) ?? 10;
    return factor * power;
  }

  /** @param {number} chart A position in `CHARTS`. */
  #latestText(chart) {
    const latest = this.#series.map(({ points }) => points.at(-1)?.values[chart] ?? NaN).filter(Number.isFinite);
    return latest.length > 0 ? shortNumber(Math.max(...latest)) : "–";
  }

  /**
   * @param {Series} series
   * @param {number} chart A position in `CHARTS`.
   * @param {number} seconds
   * @param {number} top
   */
  #pathOf({ points }, chart, seconds, top) {
    const hasValue = points.map(({ values }) => Number.isFinite(values[chart]));
    const segments = points.map(({ at_us, values }, n) => {
      if (!hasValue[n]) return "";
      const command = hasValue[n - 1] ? "L" : "M";
      const x = chartX((this.newest_us - at_us) / 1e6 / seconds);
      const y = chartY(values[chart] / top);
      // A line ends with a short dash, so that a single value is visible.
      const dash = hasValue[n + 1] ? "" : "h2";
      return `${command}${x} ${y}${dash}`;
    });
    return segments.join("");
  }
}

/**
 * @param {keyof Sample} counter
 * @returns {Chart["value"]}
 */
function rateOf(counter) {
  return (now, before) => ((now[counter] - before[counter]) * 1e6) / (now.at_us - before.at_us);
}

/**
 * @param {Sample} now
 * @param {Sample} before
 */
function meanLatency(now, before) {
  return (now.answered_us - before.answered_us) / (now.answered - before.answered) / 1000;
}

/**
 * @param {Sample} now
 * @param {Sample | null} before
 */
function chartValues(now, before) {
  // The counters of a node that has restarted begin again, which leaves a gap.
  const follows = before && now.messages_sent >= before.messages_sent && now.at_us - before.at_us < SAMPLE_GAP_US;
  return CHARTS.map(({ value }) => (follows ? value(now, before) : NaN));
}

/** @param {number} share A share of the visible time, counted back from now. */
function chartX(share) {
  const { left, right } = CHART_MARGIN;
  return Math.round(left + (1 - share) * (CHART_WIDTH - left - right));
}

/** @param {number} share A share of the value at the top of the chart. */
function chartY(share) {
  const { top, bottom } = CHART_MARGIN;
  return Math.round(top + (1 - share) * (CHART_HEIGHT - top - bottom));
}

/**
 * @param {NodeId} node
 * @param {string} [path]
 */
function drawSeries(node, path) {
  return el("path", { class: `series series-${node % SERIES_STYLES}`, d: path });
}

/** @param {NodeId[]} nodes */
function drawLegend(nodes) {
  const entries = nodes.map((node) => {
    const swatch = el("svg", { viewBox: "0 0 22 8", "aria-hidden": "true" }, drawSeries(node, "M0 4h22"));
    return el("span", {}, swatch, `node ${node}`);
  });
  return el("p", { class: "legend" }, entries);
}

/**
 * @param {Chart} chart
 * @param {NodeId[]} nodes
 * @param {number} seconds
 * @param {number} top
 */
function drawEmptyChart({ id, title, unit }, nodes, seconds, top) {
  const latest = el("span", { id: `${id}-now`, title: "The highest value at the right edge" });
  const caption = el("figcaption", {}, el("b", {}, title), `, ${unit} `, latest);
  const grid = [0, 0.5, 1].map((share) => [
    el("line", { x1: CHART_MARGIN.left, x2: chartX(0), y1: chartY(share), y2: chartY(share) }),
    el("text", { class: "value", x: CHART_MARGIN.left - 5, y: chartY(share) }, shortNumber(share * top)),
    el("text", { x: chartX(share), y: CHART_HEIGHT - 8 }, agoText(share * seconds)),
  ]);
  const lines = nodes.map((node) => drawSeries(node));
  const viewBox = `0 0 ${CHART_WIDTH} ${CHART_HEIGHT}`;
  const image = el("svg", { viewBox, role: "img", "aria-label": `${title} over time, for each node` }, grid, lines);
  return el("figure", {}, caption, image);
}

/** @param {number} seconds */
function agoText(seconds) {
  if (seconds === 0) return "now";
  return seconds % 60 === 0 ? `−${seconds / 60} min` : `−${seconds} s`;
}

/** @param {number} value */
function shortNumber(value) {
  if (value >= 10_000) return `${Math.round(value / 1000)}k`;
  const decimals = value < 10 ? 2 : 0;
  return String(Number(value.toFixed(decimals)));
}
