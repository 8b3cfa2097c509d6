// The space-time diagram: a lane for each node, an arrow for each message, and the same in sentences below.

import { counted, duration, el, grouped } from "./dom.js";
import { layOut } from "./layout.js";
import { isVictory, summaryOf, tell } from "./story.js";
import { CLIENT, isFault } from "./timeline.js";

// Lengths are in units of the drawing: pixels at the font size `FONT`, which they grow with.
const FONT = 14;
const [LEFT, RIGHT, TOP, BOTTOM] = [92, 30, 38, 22];
const [SILENCE_WIDTH, NARROWEST, WIDEST, LOWEST_LANE, SMALLEST_FONT] = [32, 40, 230, 18, 8.5];
// Each phase has its own arrowhead, so that colour is not the only difference. They point right, and end at the origin.
const HEADS = {
  election: "M0 0l-5.5 -4l-5.5 4l5.5 4z",
  order: "M0 0l-11 -4.5v9z",
  accept: "M-9 -5l9 5l-9 5",
  commit: "M0 0l-7 -4.5v9zM-7 0l-7 -4.5v9z",
  client: "M0 0a3.5 3.5 0 1 0 0 .01z",
  state: "M0 -3h-6v6h6z",
  heartbeat: "M0 0l-6 -2.5v5z",
};
// How many lanes before its receiver a message ends that is lost, refused or under way. So it is clear whom it was for.
const SHORT_BY = 0.4;
const CROSS = "M-4.5 -4.5l9 9m0 -9l-9 9";

export class Diagram {
  // `onSelect` is called with the text of the arrow or mark that the user chooses, and its slot if it has one.
  constructor({ frame, story, summary }, onSelect) {
    Object.assign(this, { frame, story, summary, onSelect, view: null, isCausal: true, zoom: 1, elements: new Map() });
    new ResizeObserver(() => requestAnimationFrame(() => this.draw())).observe(frame);
    frame.addEventListener("scroll", () => this.placeNames());
  }

  // Shows a view: its `events`, the `lanes`, the `roleAtStart` of each, those that are `lying` now, the `liars` that
  // ever did, the protocol's `words`, the `contents` of digests, and for a failed run a `title` and the `culprit` slot.
  show(view) {
    const before = this.view?.events[0] === view.events[0] ? this.summary.textContent : null;
    this.view = view;
    this.layout = layOut(view.events, view.liars, view.culprit);
    this.steps = tell(this.layout, view);
    const best = summaryOf(this.steps);
    this.summary.textContent = view.title ?? best?.text ?? (view.events.length ? counted(this.layout.arrows.length, "message", "messages") : "Nothing but heartbeats lately");
    this.summary.title = this.summary.textContent;
    this.summary.className = view.title ? "conflict" : best?.kind ?? "";
    this.story.replaceChildren(...this.steps.map((step, n) => {
      const [on, off] = [() => this.light(step), () => this.light(null)];
      return el("li", { class: step.kind, tabindex: 0, onpointerenter: on, onfocus: on, onpointerleave: off, onblur: off },
        el("b", {}, n + 1), el("span", {}, step.text));
    }));
    // If the list scrolls, two columns would hide its middle.
    const list = this.story.parentElement;
    this.story.classList.remove("long");
    this.story.classList.toggle("long", list.scrollHeight > list.clientHeight + 4);
    this.draw();
    if (this.summary.textContent === before || !this.frame.firstChild) return;
    // If it does not all fit, what matters most is in view.
    const left = (element) => element?.getBoundingClientRect().left ?? 0;
    this.frame.scrollLeft = view.title ? this.frame.scrollWidth : left(this.elements.get(best?.parts[0])) - left(this.frame.firstChild) - 0.75 * this.frame.clientWidth;
  }

  // Dims all but the parts of a step.
  light(step) {
    this.frame.classList.toggle("dimmed", step != null);
    const lit = new Set(step?.parts.flatMap((part) => [part, ...(part.votes ?? [])]).map((part) => this.elements.get(part)));
    for (const element of this.elements.values()) element.classList.toggle("lit", lit.has(element));
  }

  draw() {
    if (!this.view || !this.frame.clientWidth) return;
    const { lanes } = this.view;
    const scale = this.scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / FONT;
    const room = this.frame.clientWidth / scale - LEFT - RIGHT;
    const axis = this.isCausal ? causalAxis(this.layout, room) : timeAxis(this.view.events, room * this.zoom);
    // A scroll bar may take some of the height.
    const high = (this.frame.offsetHeight - (axis.width > room + 1 ? 14 : 2)) / scale;
    const step = this.laneHeight = Math.max(LOWEST_LANE, (high - TOP - BOTTOM) / lanes.length);
    const [width, height] = [LEFT + Math.max(room, axis.width) + RIGHT, TOP + step * lanes.length + BOTTOM];
    const y = (lane) => TOP + (lanes.indexOf(lane) + 0.5) * step;
    const arrows = this.layout.arrows.filter(({ arrow }) => lanes.includes(arrow.from) && lanes.includes(arrow.to));
    // Votes for several slots may fall on the same line.
    const bundles = grouped(arrows, (placed) => `${placed.arrow.from} ${placed.arrow.to} ${axis.ofArrow(placed)} ${placed.arrow.lost}`);
    const drawBundle = (bundle) => {
      const element = this.drawArrow(bundle.find(({ conflicts, arrow }) => conflicts || arrow.refused) ?? bundle.at(-1), axis, y);
      return bundle.map((placed) => [placed, element]);
    };
    const drawn = [...[...bundles.values()].flatMap(drawBundle), ...this.drawMarks(axis, y, height)];
    this.elements = new Map(drawn);
    this.frame.classList.remove("dimmed");
    this.frame.replaceChildren(el("svg", { viewBox: `0 0 ${width} ${height}`, width: Math.floor(width * scale), height: Math.floor(height * scale), role: "img", "aria-label": "Space-time diagram; the list below says the same" },
      axis.draw(height), lanes.map((lane) => this.drawLane(lane, axis, y(lane), width - 8)), [...new Set(this.elements.values())],
      this.drawCallouts(axis, y, width), this.isCausal && this.drawStepNumbers(axis, height), this.drawNames(y, height)));
    this.placeNames();
  }

  // A line with a band for as long as its node leads or is down.
  drawLane(lane, axis, y, right) {
    const changes = this.layout.marks.filter(({ event }) => event.lane === lane && event.role);
    const bands = [[LEFT - 14, this.view.roleAtStart(lane)], ...changes.map((mark) => [axis.ofMark(mark), mark.event.role])];
    return el("g", { class: "lane" },
      bands.map(([x, role], n) => {
        const x2 = Math.max(x, bands[n + 1]?.[0] ?? right);
        return [role === "leader" && el("rect", { class: "leads", x, y: y - 8, width: x2 - x, height: 16, rx: 8 }),
          el("line", { class: role === "down" ? "down" : null, x1: x, x2, y1: y, y2: y })];
      }));
  }

  // The names of the lanes stay in view.
  drawNames(y, height) {
    const name = (lane, lies) => el("g", { class: lies ? "lies" : null },
      el("text", { x: 6, y: y(lane) }, lane === CLIENT ? lane : `node ${lane}`), lies && el("text", { class: "note", x: 6, y: y(lane) + 13 }, "lies"));
    this.names = el("g", { class: "names" }, el("rect", { x: -2, width: LEFT - 22, height }), this.view.lanes.map((lane) => name(lane, this.view.lying.includes(lane))));
    return this.names;
  }

  placeNames() {
    this.names?.setAttribute("transform", `translate(${this.frame.scrollLeft / this.scale} 0)`);
  }

  // The share of its way at which a message ends that does not reach its lane.
  shortShare(y1, y2) {
    return 1 - SHORT_BY / Math.max(1, Math.abs(y2 - y1) / this.laneHeight);
  }

  drawArrow(placed, axis, y) {
    const { arrow, counts, conflicts, isSlow, isStale } = placed;
    const [[x1, x2], y1, y2] = [axis.ofArrow(placed), y(arrow.from), y(arrow.to)];
    const along = (share) => `translate(${x1 + (x2 - x1) * share} ${y1 + (y2 - y1) * share})`;
    // A message that has not arrived ends on its way, and another just before its lane. Clients do not report arrivals.
    const pending = !arrow.received && arrow.to !== CLIENT;
    const share = arrow.lost || pending || arrow.refused ? this.shortShare(y1, y2) : 1 - 4 / Math.max(8, Math.hypot(x2 - x1, y2 - y1));
    const d = `M${x1} ${y1}l${(x2 - x1) * share} ${(y2 - y1) * share}`;
    const label = arrow.lost ? null : conflicts ? arrow.digest?.slice(0, 4) : arrow.declines ? "no" : isSlow && duration(placed.to_us - placed.from_us);
    const text = [(arrow.sent ?? arrow.received).text.replace(/^[→←] (client )?\S+( \(lies\))? /, ""), `from ${arrow.from} to ${arrow.to}`,
      arrow.lost && `lost: ${arrow.lost}`, arrow.refused && `refused: ${arrow.refused}`, arrow.ignored].filter(Boolean).join(" · ");
    const states = { lost: arrow.lost || pending, refused: arrow.refused, conflicts, counts, spare: counts === false || arrow.declines || isStale };
    return el("g", { class: `arrow ${arrow.phase} ${Object.keys(states).filter((name) => states[name]).join(" ")}`,
      "data-arrow": `${arrow.from} ${arrow.sent?.at_us} ${arrow.to} ${arrow.received?.at_us}`, onclick: () => this.onSelect(text, arrow.slots?.[1]) },
      el("title", {}, text), el("path", { class: "shaft", d }),
      arrow.lost || arrow.refused ? el("path", { class: "cross", d: CROSS, transform: along(share) })
        : el("path", { class: "head", d: HEADS[arrow.phase], transform: `${along(share)} rotate(${(Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI})` }),
      label && el("text", { transform: along(isSlow ? 0.5 : arrow.declines && !conflicts ? 0.2 : 1 - 16 / Math.max(32, Math.abs(y2 - y1))) }, label));
  }

  // Where several marks fall on one spot, the most telling one stands for all.
  drawMarks(axis, y, height) {
    const weight = ({ event }) => [event.role, event.quorum, isFault(event), event.accused != null].findLastIndex(Boolean);
    return [...grouped(this.layout.marks, (mark) => `${mark.event.lane} ${Math.round(axis.ofMark(mark))}`).values()].flatMap((marks) => {
      const { event } = marks.reduce((a, b) => (weight(b) >= weight(a) ? b : a));
      const [x, text] = [axis.ofMark(marks[0]), marks.map((mark) => mark.event.text).join("\n")];
      const ends = event.kind === "heal" || event.kind === "life" && event.role !== "down" && !/pause/.test(event.text);
      const shape = event.lane == null ? el("line", { y1: TOP, y2: height - BOTTOM })
        : event.accused != null ? [el("circle", { r: 8 }), el("text", {}, "!")]
          : isFault(event) ? [el("circle", { r: 8 }), el("path", { d: ends ? "M-4.5 0h9M0 -4.5v9" : event.role === "down" ? "M-3.5 -3.5l7 7m0 -7l-7 7" : "M2 -5.5l-4.5 5.5h5l-4.5 5.5" })]
            : event.quorum ? [el("rect", { x: -17, y: -9, width: 34, height: 18, rx: 9 }), el("text", {}, `${event.quorum.voters.length}/${event.quorum.of}`)]
              : el("circle", { r: event.role ? 5 : 2.5 });
      const kind = event.accused != null || isFault(event) ? (ends ? "heal" : "fault") : event.quorum ? `quorum ${event.quorum.phase}` : "decision";
      const element = el("g", { class: `mark ${kind}`, transform: `translate(${x} ${event.lane == null ? 0 : y(event.lane)})`, onclick: () => this.onSelect(text, event.slots?.[1]) },
        el("title", {}, text), shape);
      return marks.map((mark) => [mark, element]);
    });
  }

  // What must be readable without the list: who has won, and why a message was refused.
  drawCallouts(axis, y, width) {
    const callout = (kind, text, place) => {
      const half = text.length * 3.5 + 8;
      const [x, middle] = place(half);
      return el("g", { class: `callout ${kind}`, transform: `translate(${Math.max(LEFT - 20 + half, Math.min(x, width - half))} ${middle})` },
        el("rect", { x: -half, y: -9, width: 2 * half, height: 18, rx: 4 }), el("text", {}, text));
    };
    // Beside the quorum on its lane if there is room, or else above.
    const beside = (won) => (half) => {
      const [x, { lane }] = [axis.ofMark(won), won.event];
      const middle = x + 18 + half;
      const isFree = middle + half < width && !this.layout.marks.some((mark) => mark.event.lane === lane && Math.abs(axis.ofMark(mark) - middle) < half + 17);
      return isFree ? [middle, y(lane)] : [x, y(lane) - 18];
    };
    // Right of the cross.
    const atCross = (placed) => (half) => {
      const [[x1, x2], y1, y2] = [axis.ofArrow(placed), y(placed.arrow.from), y(placed.arrow.to)];
      const share = this.shortShare(y1, y2);
      return [x1 + (x2 - x1) * share + 9 + half, y1 + (y2 - y1) * share];
    };
    const victories = this.layout.marks.filter(({ event }) => isVictory(event));
    const refused = grouped(this.layout.arrows.filter(({ arrow }) => arrow.refused), ({ arrow }) => arrow.refused);
    return [victories.map((won) => callout("election", `${this.view.words.leader} ${won.event.lane}: votes of ${won.event.quorum.voters.join(", ")}`, beside(won))),
      [...refused].map(([why, [placed]]) => callout("refused", `${placed.arrow.title} refused: ${why}`, atCross(placed)))];
  }

  drawStepNumbers(axis, height) {
    let free = 0;
    return this.steps.map(({ at, kind }, n) => {
      const x = Math.max(axis.ofMark({ at }), free);
      free = x + 19;
      return el("g", { class: `step ${kind}`, transform: `translate(${x} ${height - 10})` }, el("circle", { r: 8.5 }), el("text", {}, n + 1));
    });
  }
}

// An axis has a `width`, tells where arrows and marks are, and draws itself.
function causalAxis({ columns }, room) {
  // Columns are equally wide, except where a heading needs more.
  const linesOf = (title) => title.split(/(?<=-)|(?<=[a-z])(?=[A-Z][a-z]+$)/, 2);
  const perFontSize = (lines) => Math.max(...lines.map((line) => line.length)) * (/[a-z]/.test(lines[0]) ? 0.66 : 0.74);
  const widths = (wide) => columns.map(({ silence, title }) => (silence ? SILENCE_WIDTH : Math.max(wide, 6 + SMALLEST_FONT * perFontSize(linesOf(title)))));
  let wide = WIDEST;
  while (wide > NARROWEST && widths(wide).reduce((a, b) => a + b, 0) > room) wide -= wide > 100 ? 5 : 1;
  const edges = widths(wide).reduce((all, width) => [...all, all.at(-1) + width], [LEFT]);
  const x = (at) => (edges[Math.floor(at)] + edges[Math.ceil(at)]) / 2;
  const heading = ({ silence, title, phase }, n, height) => {
    const fitting = (lines) => (edges[n + 1] - edges[n] - 6) / perFontSize(lines);
    const lines = silence ? duration(silence).split(" ") : fitting([title]) >= 12 ? [title] : linesOf(title);
    const size = silence ? 11 : Math.min(lines.length > 1 ? 12 : 14, fitting(lines));
    return el("g", { class: `column ${silence ? "silence" : phase}` },
      el("rect", { x: edges[n] + 1, width: edges[n + 1] - edges[n] - 2, y: 1, height: height - BOTTOM - 1, rx: 6 }),
      el("text", { "font-size": size }, lines.map((line, row) => el("tspan", { x: x(n + 0.5), y: 19 + (row - (lines.length - 1) / 2) * 14 }, line))));
  };
  return {
    width: edges.at(-1) - LEFT,
    ofMark: ({ at }) => x(at),
    ofArrow: ({ start, end }) => [x(start), x(end)],
    draw: (height) => columns.map((column, n) => heading(column, n, height)),
  };
}

function timeAxis(events, width) {
  const first = events[0]?.at_us ?? 0;
  const span = Math.max(100, (events.at(-1)?.at_us ?? 0) - first);
  const x = (at_us) => LEFT + (Math.max(0, at_us - first) / span) * width;
  const power = 10 ** Math.floor(Math.log10((span * 110) / width));
  const tick = [1, 2, 5, 10].map((digit) => digit * power).find((one) => (one / span) * width >= 80);
  return {
    width,
    ofMark: ({ event }) => x(event.at_us),
    ofArrow: ({ from_us, to_us }) => [x(from_us), to_us == null ? x(from_us) + 24 : x(to_us)],
    draw: (height) => Array.from({ length: Math.floor(span / tick) + 1 }, (_, n) => el("g", { class: "tick", transform: `translate(${x(first + n * tick)} 0)` },
      el("line", { y1: TOP - 8, y2: height - BOTTOM }), el("text", { y: 19 }, `${(n * tick) / 1000} ms`))),
  };
}
