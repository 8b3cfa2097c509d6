// The space-time diagram: a lane for each node, an arrow for each message, and the same in sentences below.
//
// Lengths are in units of the drawing. A unit is a pixel at `BASE_FONT_SIZE`, and grows with the font.

import { clamp, counted, duration, el, groupsOf, joined, lastOf, required, rootFontSize, unique } from "./dom.js";
import { layOut, travelTime } from "./layout.js";
import { contentText, summaryOf, tell } from "./story.js";
import { CLIENT, isFault } from "./timeline.js";

/** Why a message is lost, unless a fault with a name of its own has dropped the message. */
const LOSS_TEXTS = new Map([
  ["cut-link", "the link is cut"],
  ["no-connection", "there is no connection"],
  ["full-queue", "the queue is full"],
]);
const BASE_FONT_SIZE = 14;
const MIN_FONT_SIZE = 8.5;
const MARGIN = { left: 92, right: 30, top: 38, bottom: 22 };
const SILENCE_WIDTH = 32;
const MIN_COLUMN_WIDTH = 40;
const MAX_COLUMN_WIDTH = 230;
const HEADING_PADDING = 6;
const MIN_LANE_HEIGHT = 18;
const MIN_TICK_DISTANCE = 80;
const LETTER_WIDTH = 7;
const LABEL_HEIGHT = 13;
const MAX_ZOOM = 256;
/** How many lanes before its receiver an undelivered message ends. The gap is small, to show whom it was for. */
const UNDELIVERED_GAP = 0.4;
/**
 * An arrowhead for each phase, so that colour is not the only difference. Each points right, and ends at the origin.
 */
const ARROWHEADS = {
  election: "M0 0l-5.5 -4l-5.5 4l5.5 4z",
  order: "M0 0l-11 -4.5v9z",
  accept: "M-9 -5l9 5l-9 5",
  commit: "M0 0l-7 -4.5v9zM-7 0l-7 -4.5v9z",
  client: "M0 0a3.5 3.5 0 1 0 0 .01z",
  state: "M0 -3h-6v6h6z",
  heartbeat: "M0 0l-6 -2.5v5z",
};
const ICONS = {
  cross: "M-4.5 -4.5l9 9m0 -9l-9 9",
  smallCross: "M-3.5 -3.5l7 7m0 -7l-7 7",
  plus: "M-4.5 0h9M0 -4.5v9",
  lightning: "M2 -5.5l-4.5 5.5h5l-4.5 5.5",
};

/**
 * Gets the text of the arrow or mark that the user has chosen, and the index of its slot.
 * @typedef {(text: string, index?: number) => void} SelectHandler
 */

/**
 * The start of an arrow, and the distance to its end.
 * @typedef {{ x: number, y: number, dx: number, dy: number }} Segment
 */

/** The diagram with its summary and its story. */
export class Diagram {
  /** @type {DiagramView} */
  #view;
  /** @type {Layout} */
  #layout;
  /** @type {StoryStep[]} */
  #steps = [];
  /** @type {Drawing | null} */
  #drawing = null;
  #isCausal = true;
  #zoom = 1;
  /** The number of pixels in a unit of the drawing. */
  #scale = 1;

  /**
   * @param {{ frame: HTMLElement, story: HTMLElement, summary: HTMLElement }} elements
   * @param {SelectHandler} onSelect
   */
  constructor({ frame, story, summary }, onSelect) {
    this.frame = frame;
    this.story = story;
    this.summary = summary;
    this.onSelect = onSelect;
    new ResizeObserver(() => requestAnimationFrame(() => this.#draw())).observe(frame);
    frame.addEventListener("scroll", () => this.#keepNamesInView());
  }

  /** @param {DiagramView} view */
  show(view) {
    const isSameEpisode = this.#view?.events[0] === view.events[0];
    const oldSummary = this.summary.textContent;
    this.#view = view;
    this.#layout = layOut(view);
    this.#steps = tell(this.#layout, view);
    const mainStep = summaryOf(this.#steps);
    this.#showSummary(mainStep);
    this.#showStory();
    this.#draw();
    if (!isSameEpisode || this.summary.textContent !== oldSummary) this.#scrollTo(mainStep);
  }

  /**
   * Switches between causal order and real time, and resets the zoom.
   * @param {boolean} isCausal
   */
  setAxis(isCausal) {
    this.#isCausal = isCausal;
    this.#zoom = 1;
    this.#draw();
  }

  /**
   * Stretches the time axis around the middle of the frame.
   * @param {number} factor
   */
  zoomBy(factor) {
    const { frame } = this;
    const middle = (frame.scrollLeft + frame.clientWidth / 2) / frame.scrollWidth;
    this.#zoom = clamp(this.#zoom * factor, 1, MAX_ZOOM);
    this.#draw();
    frame.scrollLeft = middle * frame.scrollWidth - frame.clientWidth / 2;
  }

  /** @param {StoryStep | undefined} mainStep */
  #showSummary(mainStep) {
    const { title, events } = this.#view;
    const messages = counted(this.#layout.arrows.length, "message", "messages");
    const fallback = events.length > 0 ? messages : "Nothing but heartbeats lately";
    const text = title ?? mainStep?.text ?? fallback;
    this.summary.textContent = text;
    this.summary.title = text;
    this.summary.className = title ? "conflict" : (mainStep?.kind ?? "");
  }

  #showStory() {
    const items = this.#steps.map((step, n) => {
      const enter = () => this.#highlight(step);
      const leave = () => this.#highlight(null);
      const listeners = { onpointerenter: enter, onfocus: enter, onpointerleave: leave, onblur: leave };
      return el("li", { class: step.kind, tabindex: 0, ...listeners }, el("b", {}, n + 1), el("span", {}, step.text));
    });
    this.story.replaceChildren(...items);
    // If the list scrolls, two columns would hide its middle.
    const container = required(this.story.parentElement);
    this.story.classList.remove("long");
    this.story.classList.toggle("long", container.scrollHeight > container.clientHeight + 4);
  }

  /**
   * Brings what matters most into view: the end of a failed run, or else the main step.
   * @param {StoryStep | undefined} mainStep
   */
  #scrollTo(mainStep) {
    const { frame } = this;
    if (!frame.firstElementChild) return;
    if (this.#view.title) {
      frame.scrollLeft = frame.scrollWidth;
      return;
    }
    const target = mainStep && this.#drawing?.elements.get(mainStep.parts[0]);
    const targetLeft = target?.getBoundingClientRect().left ?? 0;
    const drawingLeft = frame.firstElementChild.getBoundingClientRect().left;
    frame.scrollLeft = targetLeft - drawingLeft - 0.75 * frame.clientWidth;
  }

  /**
   * Dims all but the parts of a step.
   * @param {StoryStep | null} step
   */
  #highlight(step) {
    this.frame.classList.toggle("dimmed", step != null);
    if (!this.#drawing) return;
    const { elements } = this.#drawing;
    const parts = step?.parts ?? [];
    const votes = parts.filter((part) => "event" in part).flatMap((mark) => mark.votes ?? []);
    const lit = new Set([...parts, ...votes].map((part) => elements.get(part)));
    for (const element of elements.values()) element.classList.toggle("lit", lit.has(element));
  }

  #draw() {
    const { frame } = this;
    if (!this.#view || !frame.clientWidth) return;
    this.#scale = rootFontSize() / BASE_FONT_SIZE;
    const width = frame.clientWidth / this.#scale - MARGIN.left - MARGIN.right;
    const axis = this.#isCausal
      ? new CausalAxis(this.#layout.columns, width)
      : new TimeAxis(this.#view.events, width * this.#zoom);
    // A scroll bar may take some of the height.
    const reservedPixels = axis.width > width + 1 ? 14 : 2;
    const height = (frame.offsetHeight - reservedPixels) / this.#scale - MARGIN.top - MARGIN.bottom;

    this.#drawing = new Drawing(this.#view, this.#layout, axis, { width, height }, this.onSelect);
    frame.classList.remove("dimmed");
    frame.replaceChildren(this.#drawing.draw(this.#steps, this.#scale));
    this.#keepNamesInView();
  }

  #keepNamesInView() {
    this.#drawing?.names.setAttribute("transform", `translate(${this.frame.scrollLeft / this.#scale} 0)`);
  }
}

/** The SVG image of one layout at one size. */
class Drawing {
  /** @type {Map<PlacedArrow | Mark, SVGElement>} */
  elements = new Map();
  names = el("g", { class: "names" });
  /**
   * The centre and the width of each label that an arrow has got.
   * @type {(Point & { width: number })[]}
   */
  #labels = [];

  /**
   * @param {DiagramView} view
   * @param {Layout} layout
   * @param {CausalAxis | TimeAxis} axis
   * @param {{ width: number, height: number }} room The visible space within the margins.
   * @param {SelectHandler} onSelect
   */
  constructor(view, layout, axis, room, onSelect) {
    this.view = view;
    this.layout = layout;
    this.axis = axis;
    this.onSelect = onSelect;
    this.laneHeight = Math.max(MIN_LANE_HEIGHT, room.height / view.lanes.length);
    this.width = MARGIN.left + Math.max(room.width, axis.width) + MARGIN.right;
    this.height = MARGIN.top + this.laneHeight * view.lanes.length + MARGIN.bottom;
  }

  /**
   * @param {StoryStep[]} steps
   * @param {number} scale
   */
  draw(steps, scale) {
    const { width, height, axis } = this;
    this.#addArrows();
    this.#addMarks();
    this.#addNames();
    const attributes = {
      viewBox: `0 0 ${width} ${height}`,
      width: Math.floor(width * scale),
      height: Math.floor(height * scale),
      role: "img",
      "aria-label": "Space-time diagram; the list below says the same",
    };
    return el(
      "svg",
      attributes,
      axis.draw(height),
      this.view.lanes.map((lane) => this.#drawLane(lane)),
      unique([...this.elements.values()]),
      this.#drawVictories(),
      this.#drawRefusals(),
      axis instanceof CausalAxis && axis.drawStepNumbers(steps, height),
      this.names,
    );
  }

  /** @param {Lane | null} lane */
  #yOf(lane) {
    if (lane == null) return 0;
    return MARGIN.top + (this.view.lanes.indexOf(lane) + 0.5) * this.laneHeight;
  }

  /**
   * @param {PlacedArrow} placed
   * @returns {Segment}
   */
  #segmentOf(placed) {
    const [x, endX] = this.axis.ofArrow(placed);
    const y = this.#yOf(placed.arrow.from);
    return { x, y, dx: endX - x, dy: this.#yOf(placed.arrow.to) - y };
  }

  /**
   * The share of its way at which a message ends that does not reach its lane.
   * @param {Segment} segment
   */
  #undeliveredShare({ dy }) {
    const lanesCrossed = Math.max(1, Math.abs(dy) / this.laneHeight);
    return 1 - UNDELIVERED_GAP / lanesCrossed;
  }

  /**
   * Draws a line, with a band for as long as its node leads or is down.
   * @param {Lane} lane
   */
  #drawLane(lane) {
    const y = this.#yOf(lane);
    const changes = this.layout.marks.filter(({ event }) => event.lane === lane && event.role);
    const periods = [
      { x: MARGIN.left - 14, role: this.view.roleAtStart(lane) },
      ...changes.map((mark) => ({ x: this.axis.ofMark(mark), role: mark.event.role })),
    ];
    const bands = periods.map(({ x, role }, n) => {
      const end = Math.max(x, periods[n + 1]?.x ?? this.width - 8);
      return [
        role === "leader" && el("rect", { class: "leads", x, y: y - 8, width: end - x, height: 16, rx: 8 }),
        el("line", { class: role === "down" ? "down" : null, x1: x, x2: end, y1: y, y2: y }),
      ];
    });
    return el("g", { class: "lane" }, bands);
  }

  #addNames() {
    this.names.append(el("rect", { x: -2, width: MARGIN.left - 22, height: this.height }));
    for (const lane of this.view.lanes) {
      const y = this.#yOf(lane);
      const lies = this.view.lying.includes(lane);
      const name = el("text", { x: 6, y }, lane === CLIENT ? lane : `node ${lane}`);
      const note = lies && el("text", { class: "note", x: 6, y: y + 13 }, "lies");
      this.names.append(el("g", { class: lies ? "lies" : null }, name, note));
    }
  }

  #addArrows() {
    // Votes for several slots may fall on the same line.
    const bundles = groupsOf(this.layout.arrows, (placed) => {
      const { from, to, lost } = placed.arrow;
      return `${from} ${to} ${this.axis.ofArrow(placed)} ${lost}`;
    });
    for (const bundle of bundles) {
      const shown = bundle.find(({ conflicts, arrow }) => conflicts || arrow.refused) ?? lastOf(bundle);
      const element = this.#drawArrow(shown);
      for (const placed of bundle) this.elements.set(placed, element);
    }
  }

  /** @param {PlacedArrow} placed */
  #drawArrow(placed) {
    const { arrow } = placed;
    const segment = this.#segmentOf(placed);
    const { x, y, dx, dy } = segment;
    const justBeforeLane = 1 - 4 / Math.max(8, Math.hypot(dx, dy));
    const share = isMissing(arrow) || arrow.refused ? this.#undeliveredShare(segment) : justBeforeLane;
    const text = arrowTooltip(arrow);
    const label = arrowLabel(placed, this.view);
    const attributes = {
      class: arrowClasses(placed),
      "data-arrow": `${arrow.from} ${arrow.sent?.at_us} ${arrow.to} ${arrow.received?.at_us}`,
      onclick: () => this.onSelect(text, arrow.slots?.[1]),
    };
    return el(
      "g",
      attributes,
      el("title", {}, text),
      el("path", { class: "shaft", d: `M${x} ${y}l${dx * share} ${dy * share}` }),
      drawTip(arrow, segment, share),
      label && this.#drawLabel(label, pointAlong(segment, labelShare(placed, segment))),
    );
  }

  /**
   * Draws an arrow's label, unless it would overlap an earlier one. The arrow's tooltip still has the text.
   * @param {string} text
   * @param {Point} centre
   */
  #drawLabel(text, { x, y }) {
    const width = text.length * LETTER_WIDTH;
    const isTaken = this.#labels.some((other) => {
      return Math.abs(other.x - x) < (other.width + width) / 2 && Math.abs(other.y - y) < LABEL_HEIGHT;
    });
    if (isTaken) return null;
    this.#labels.push({ x, y, width });
    return el("text", { transform: `translate(${x} ${y})` }, text);
  }

  #addMarks() {
    const spots = groupsOf(this.layout.marks, (mark) => `${mark.event.lane} ${Math.round(this.axis.ofMark(mark))}`);
    for (const marks of spots) {
      const element = this.#drawSpot(marks);
      for (const mark of marks) this.elements.set(mark, element);
    }
  }

  /**
   * Draws the marks that fall on one spot. The most important mark stands for all.
   * @param {Mark[]} marks
   */
  #drawSpot(marks) {
    const events = marks.map((mark) => mark.event);
    const shown = lastOf(events.toSorted((a, b) => markImportance(a) - markImportance(b)));
    const text = events.map((event) => event.text).join("\n");
    const attributes = {
      class: `mark ${markClass(shown)}`,
      transform: `translate(${this.axis.ofMark(marks[0])} ${this.#yOf(shown.lane)})`,
      onclick: () => this.onSelect(text, shown.slots?.[1]),
    };
    return el("g", attributes, el("title", {}, text), drawMarkShape(shown, this.height));
  }

  /** Says who has won an election: beside the quorum if there is room, or else above. */
  #drawVictories() {
    const { marks } = this.layout;
    const victories = marks.filter(({ event }) => event.quorum?.elects);
    return victories.map((victory) => {
      const { lane, quorum } = victory.event;
      const text = `${this.view.protocol.leader} ${lane}: votes of ${required(quorum).voters.join(", ")}`;
      const half = calloutWidth(text) / 2;
      const x = this.axis.ofMark(victory);
      const y = this.#yOf(lane);
      const beside = x + 18 + half;
      const neighbours = marks.filter(({ event }) => event.lane === lane);
      const hidesMark = neighbours.some((mark) => Math.abs(this.axis.ofMark(mark) - beside) < half + 17);
      const hasRoom = beside + half < this.width && !hidesMark;
      return this.#drawCallout("election", text, hasRoom ? { x: beside, y } : { x, y: y - 18 });
    });
  }

  /** Gives each reason for refusing a message once, to the right of the cross. */
  #drawRefusals() {
    const refused = this.layout.arrows.filter(({ arrow }) => arrow.refused);
    return groupsOf(refused, ({ arrow }) => arrow.refused).map(([first]) => {
      const text = `${first.arrow.title} refused: ${first.arrow.refused}`;
      const segment = this.#segmentOf(first);
      const cross = pointAlong(segment, this.#undeliveredShare(segment));
      return this.#drawCallout("refused", text, { x: cross.x + 9 + calloutWidth(text) / 2, y: cross.y });
    });
  }

  /**
   * @param {string} kind
   * @param {string} text
   * @param {Point} centre
   */
  #drawCallout(kind, text, centre) {
    const width = calloutWidth(text);
    const x = clamp(centre.x, MARGIN.left - 20 + width / 2, this.width - width / 2);
    const box = el("rect", { x: -width / 2, y: -9, width, height: 18, rx: 4 });
    return el("g", { class: `callout ${kind}`, transform: `translate(${x} ${centre.y})` }, box, el("text", {}, text));
  }
}

/** @param {string} text */
function calloutWidth(text) {
  return text.length * LETTER_WIDTH + 16;
}

/**
 * @param {Segment} segment
 * @param {number} share
 */
function pointAlong({ x, y, dx, dy }, share) {
  return { x: x + dx * share, y: y + dy * share };
}

/**
 * @param {Segment} segment
 * @param {number} share
 */
function translateAlong(segment, share) {
  const { x, y } = pointAlong(segment, share);
  return `translate(${x} ${y})`;
}

/**
 * Whether a message is lost or still on its way. Clients do not report arrivals.
 * @param {Arrow} arrow
 */
function isMissing({ lost, received, to }) {
  return Boolean(lost) || (!received && to !== CLIENT);
}

/**
 * @param {Arrow} arrow
 * @param {Segment} segment
 * @param {number} share
 */
function drawTip({ lost, refused, phase }, segment, share) {
  const translation = translateAlong(segment, share);
  if (lost || refused) return el("path", { class: "cross", d: ICONS.cross, transform: translation });
  const degrees = (Math.atan2(segment.dy, segment.dx) * 180) / Math.PI;
  return el("path", { class: "head", d: ARROWHEADS[phase], transform: `${translation} rotate(${degrees})` });
}

/** @param {PlacedArrow} placed */
function arrowClasses({ arrow, conflicts, counts, isStale }) {
  const isSpare = counts === false || arrow.declines || isStale;
  const states = [
    isMissing(arrow) && "lost",
    arrow.refused && "refused",
    conflicts && "conflicts",
    counts && "counts",
    isSpare && "spare",
  ];
  return `arrow ${arrow.phase} ${joined(states, " ")}`;
}

/** @param {Arrow} arrow */
function arrowTooltip({ sent, received, from, to, lost, refused, ignored }) {
  const { summary, text } = required(sent ?? received);
  const loss = lost && `lost: ${LOSS_TEXTS.get(lost) ?? lost}`;
  const parts = [summary ?? text, `from ${from} to ${to}`, loss, refused && `refused: ${refused}`, ignored];
  return joined(parts, " · ");
}

/**
 * @param {PlacedArrow} placed
 * @param {DiagramView} view
 */
function arrowLabel(placed, { contents }) {
  if (placed.arrow.lost) return null;
  if (placed.conflicts) {
    const { digest = "", phase } = placed.arrow;
    // Votes are too close to each other for labels.
    if (phase !== "order") return null;
    const content = contents.get(digest);
    return content ? contentText({ ...content, text: content.short ?? content.text }) : digest.slice(0, 4);
  }
  if (placed.arrow.declines) return "no";
  if (placed.isSlow) return duration(travelTime(placed));
  return null;
}

/**
 * The share of an arrow's way at which its label stands.
 * @param {PlacedArrow} placed
 * @param {Segment} segment
 */
function labelShare({ arrow, isSlow, conflicts }, { dy }) {
  if (isSlow) return 0.5;
  if (arrow.declines && !conflicts) return 0.2;
  return 1 - 16 / Math.max(32, Math.abs(dy));
}

/** @param {TimelineEvent} event */
function markImportance(event) {
  if (event.accused != null) return 4;
  if (isFault(event)) return 3;
  if (event.quorum) return 2;
  return event.role ? 1 : 0;
}

/** @param {TimelineEvent} event */
function endsFault(event) {
  if (event.kind === "lifecycle") return event.role !== "down" && event.type !== "paused";
  return event.kind === "heal";
}

/** @param {TimelineEvent} event */
function markClass(event) {
  if (endsFault(event)) return "heal";
  if (event.accused != null || isFault(event)) return "fault";
  return event.quorum ? `quorum ${event.quorum.phase}` : "decision";
}

/** @param {TimelineEvent} event */
function faultIcon(event) {
  if (endsFault(event)) return ICONS.plus;
  return event.role === "down" ? ICONS.smallCross : ICONS.lightning;
}

/**
 * @param {TimelineEvent} event
 * @param {number} height The height of the drawing.
 */
function drawMarkShape(event, height) {
  if (event.lane == null) return el("line", { y1: MARGIN.top, y2: height - MARGIN.bottom });
  if (event.accused != null) return [el("circle", { r: 8 }), el("text", {}, "!")];
  if (isFault(event)) return [el("circle", { r: 8 }), el("path", { d: faultIcon(event) })];
  if (event.quorum) {
    const tally = `${event.quorum.voters.length}/${event.quorum.of}`;
    return [el("rect", { x: -17, y: -9, width: 34, height: 18, rx: 9 }), el("text", {}, tally)];
  }
  return el("circle", { r: event.role ? 5 : 2.5 });
}

/** A horizontal axis with a column for each round. */
class CausalAxis {
  /**
   * @param {Column[]} columns
   * @param {number} room
   */
  constructor(columns, room) {
    this.columns = columns;
    this.edges = [MARGIN.left];
    for (const width of columnWidths(columns, room)) this.edges.push(lastOf(this.edges) + width);
    this.width = lastOf(this.edges) - MARGIN.left;
  }

  /** @param {number} position A boundary between columns, or a fraction for the middle of a column. */
  #xOf(position) {
    return (this.edges[Math.floor(position)] + this.edges[Math.ceil(position)]) / 2;
  }

  /** @param {Mark} mark */
  ofMark({ at }) {
    return this.#xOf(at);
  }

  /** @param {PlacedArrow} placed */
  ofArrow({ start, end }) {
    return [this.#xOf(start), this.#xOf(end)];
  }

  /** @param {number} height */
  draw(height) {
    return this.columns.map((column, n) => {
      const left = this.edges[n];
      const width = this.edges[n + 1] - left;
      const { lines, fontSize } = fitHeading(column, width - HEADING_PADDING);
      const middleRow = (lines.length - 1) / 2;
      const rows = lines.map((line, row) =>
        el("tspan", { x: this.#xOf(n + 0.5), y: 19 + (row - middleRow) * 14 }, line),
      );
      const background = el("rect", { x: left + 1, width: width - 2, y: 1, height: height - MARGIN.bottom - 1, rx: 6 });
      return el("g", { class: `column ${column.phase}` }, background, el("text", { "font-size": fontSize }, rows));
    });
  }

  /**
   * @param {StoryStep[]} steps
   * @param {number} height
   */
  drawStepNumbers(steps, height) {
    let firstFreeX = 0;
    return steps.map(({ at, kind }, n) => {
      const x = Math.max(this.#xOf(at), firstFreeX);
      firstFreeX = x + 19;
      const transform = `translate(${x} ${height - 10})`;
      return el("g", { class: `step ${kind}`, transform }, el("circle", { r: 8.5 }), el("text", {}, n + 1));
    });
  }
}

/**
 * Makes the rounds equally wide, except where a heading needs more, and as wide as the room allows.
 * @param {Column[]} columns
 * @param {number} room
 */
function columnWidths(columns, room) {
  let usual = MAX_COLUMN_WIDTH;
  while (true) {
    const widths = columns.map((column) => columnWidth(column, usual));
    const total = widths.reduce((sum, width) => sum + width, 0);
    if (total <= room || usual <= MIN_COLUMN_WIDTH) return widths;
    usual -= usual > 100 ? 5 : 1;
  }
}

/**
 * @param {Column} column
 * @param {number} usual
 */
function columnWidth({ phase, title }, usual) {
  if (phase === "silence") return SILENCE_WIDTH;
  return Math.max(usual, HEADING_PADDING + MIN_FONT_SIZE * widthInEm(splitTitle(title)));
}

/**
 * @param {Column} column
 * @param {number} room
 */
function fitHeading({ phase, title, silence_us }, room) {
  if (phase === "silence") return { lines: duration(silence_us).split(" "), fontSize: 11 };
  const fitsOneLine = room / widthInEm([title]) >= 12;
  const lines = fitsOneLine ? [title] : splitTitle(title);
  const maxFontSize = lines.length > 1 ? 12 : 14;
  return { lines, fontSize: Math.min(maxFontSize, room / widthInEm(lines)) };
}

/**
 * Breaks a title after a hyphen, or before its last capitalised word.
 * @param {string} title
 */
function splitTitle(title) {
  return title.split(/(?<=-)|(?<=[a-z])(?=[A-Z][a-z]+$)/, 2);
}

/**
 * Estimates the width of a heading. Capital letters are wider.
 * @param {string[]} lines
 */
function widthInEm(lines) {
  const letterWidth = /[a-z]/.test(lines[0]) ? 0.66 : 0.74;
  return Math.max(...lines.map((line) => line.length)) * letterWidth;
}

/** A horizontal axis in real time. */
class TimeAxis {
  /**
   * @param {TimelineEvent[]} events
   * @param {number} width
   */
  constructor(events, width) {
    const last_us = events.at(-1)?.at_us ?? 0;
    this.first_us = events[0]?.at_us ?? 0;
    this.span_us = Math.max(100, last_us - this.first_us);
    this.width = width;
  }

  /** @param {number} at_us */
  #xOf(at_us) {
    const share = Math.max(0, at_us - this.first_us) / this.span_us;
    return MARGIN.left + share * this.width;
  }

  /** @param {Mark} mark */
  ofMark({ event }) {
    return this.#xOf(event.at_us);
  }

  /** @param {PlacedArrow} placed */
  ofArrow({ from_us, to_us }) {
    const start = this.#xOf(from_us);
    const end = to_us == null ? start + 24 : this.#xOf(to_us);
    return [start, end];
  }

  /** @param {number} height */
  draw(height) {
    const { first_us, span_us, width } = this;
    const power = 10 ** Math.floor(Math.log10((span_us * 110) / width));
    const roundTimes = [1, 2, 5, 10].map((digit) => digit * power);
    const tick_us = roundTimes.find((time) => (time / span_us) * width >= MIN_TICK_DISTANCE);
    if (!tick_us) return [];
    return Array.from({ length: Math.floor(span_us / tick_us) + 1 }, (_, n) => {
      const line = el("line", { y1: MARGIN.top - 8, y2: height - MARGIN.bottom });
      const label = el("text", { y: 19 }, `${(n * tick_us) / 1000} ms`);
      return el("g", { class: "tick", transform: `translate(${this.#xOf(first_us + n * tick_us)} 0)` }, line, label);
    });
  }
}
