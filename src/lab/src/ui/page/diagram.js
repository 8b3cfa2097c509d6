// The space-time diagram: a lane for each place, time from left to right, an arrow for each message.
//
// What runs for each event of each frame creates no objects: browsers give a page that allocates fast a much larger
// heap.

import { colour, offer } from "./dom.js";
import { RANKS } from "./timeline.js";

const LABEL = 92;
const AXIS = 22;
const SHORTEST = 100;
// The length of an arrow whose other end is not known, or not shown.
const STUB = 16;
// The possible times between two lines of the grid, in microseconds.
const STEPS = [...Array(10).keys()].flatMap((power) => [1, 2, 5].map((digit) => digit * 10 ** power));
const MARK_COLOURS = new Map(Object.entries({ fault: "bad", heal: "good", life: "text", protocol: "election", store: "commit",
  snapshot: "state", request: "client", client: "client" }));

export class Diagram {
  // `onSelect` is called with an event, and `onMove` when the user moves the view.
  constructor(canvas, timeline, { onSelect = () => {}, onMove = () => {} } = {}) {
    Object.assign(this, { canvas, timeline, onSelect, onMove });
    this.view = { from: 0, to: 1e6 };
    this.hidden = new Set(["heartbeat"]);
    // The only place whose events and messages are shown; empty for all.
    this.only = "";
    this.text = "";
    this.marked = null;
    this.selected = null;
    this.hovered = null;
    this.cursor = null;
    this.roleOf = () => null;
    // Where each event was drawn.
    this.items = [];
    this.drawn = 0;
    // How many arrows are drawn at once.
    this.most = 2500;
    this.listen();
  }

  get span() {
    return this.view.to - this.view.from;
  }

  // Shows a part of the run, in microseconds.
  show(from, to) {
    const span = Math.max(SHORTEST, to - from);
    this.view = { from, to: from + span };
  }

  showAll() {
    const { start, end } = this.timeline;
    const margin = Math.max(50, (end - start) * 0.02);
    this.show(start - margin, end + margin);
  }

  zoom(factor, at = (this.view.from + this.view.to) / 2) {
    const { from, to } = this.view;
    if ((to - from) * factor > 3600e6) return;
    this.show(at - (at - from) * factor, at + (to - at) * factor);
    this.onMove();
  }

  pan(share) {
    const by = this.span * share;
    this.show(this.view.from + by, this.view.to + by);
    this.onMove();
  }

  lanes() {
    return this.timeline.places.slice(0, 24);
  }

  // Lets a `select` offer the places for the filter `only`.
  offerPlaces(select) {
    const places = new Set([...this.lanes(), this.only].filter(Boolean));
    offer(select, [["", "all nodes"], ...[...places].map((place) => [place, shortPlace(place)])]);
  }

  x(at) {
    return LABEL + ((at - this.view.from) / this.span) * (this.width - LABEL - 8);
  }

  at(x) {
    return this.view.from + ((x - LABEL) / (this.width - LABEL - 8)) * this.span;
  }

  // Whether the filters let an event through.
  passes(event) {
    if (this.marked) return this.marked.has(event);
    if (event.arrow && this.hidden.has(event.arrow.group)) return false;
    if (this.only && event.place !== this.only && !(event.arrow && event.peer === this.only)) return false;
    return !this.text || event.text.toLowerCase().includes(this.text);
  }

  draw() {
    const { canvas } = this;
    const scale = window.devicePixelRatio || 1;
    const lanes = this.lanes();
    const height = AXIS + Math.max(3, lanes.length) * this.laneHeight(lanes.length) + 8;
    canvas.style.height = `${height}px`;
    this.width = canvas.clientWidth || 800;
    const [wide, high] = [Math.round(this.width * scale), Math.round(height * scale)];
    if (canvas.width !== wide || canvas.height !== high) [canvas.width, canvas.height] = [wide, high];
    const pen = canvas.getContext("2d");
    pen.setTransform(scale, 0, 0, scale, 0, 0);
    pen.clearRect(0, 0, this.width, height);
    pen.font = "12px system-ui, sans-serif";
    pen.textBaseline = "middle";
    const y = new Map(lanes.map((place, n) => [place, AXIS + (n + 0.5) * this.laneHeight(lanes.length)]));
    this.drawAxis(pen, height);
    this.drawLanes(pen, lanes, y);
    this.drawn = 0;
    this.drawEvents(pen, y);
    this.items.length = this.drawn;
    if (this.cursor != null) this.drawCursor(pen, height);
  }

  laneHeight(count) {
    return count > 10 ? 30 : 44;
  }

  drawAxis(pen, height) {
    const step = STEPS.find((one) => this.span / one <= (this.width - LABEL) / 90) ?? 1e9;
    pen.fillStyle = colour("faint");
    pen.strokeStyle = colour("line");
    pen.lineWidth = 1;
    pen.textAlign = "center";
    for (let at = Math.ceil(this.view.from / step) * step; at < this.view.to; at += step) {
      const x = this.x(at);
      if (x < LABEL) continue;
      pen.beginPath();
      pen.moveTo(x, AXIS - 4);
      pen.lineTo(x, height);
      pen.globalAlpha = 0.4;
      pen.stroke();
      pen.globalAlpha = 1;
      pen.fillText(timeText(at, step, this.timeline.isReal), x, AXIS / 2);
    }
    pen.textAlign = "left";
    if (this.timeline.isReal) pen.fillText(clockText(this.view.from), 6, AXIS / 2);
  }

  drawLanes(pen, lanes, y) {
    for (const place of lanes) {
      this.drawRoles(pen, place, y.get(place));
      pen.strokeStyle = colour("line");
      pen.lineWidth = 1.5;
      pen.beginPath();
      pen.moveTo(LABEL, y.get(place));
      pen.lineTo(this.width - 8, y.get(place));
      pen.stroke();
      const role = this.timeline.roleAt(place, this.view.to) ?? this.roleOf(place);
      pen.fillStyle = role === "leader" ? colour("leader") : colour("text");
      pen.font = `${role === "leader" ? "bold " : ""}13px system-ui, sans-serif`;
      const lies = this.timeline.adversaries.has(place);
      if (lies) pen.fillStyle = colour("bad");
      pen.fillText(shortPlace(place) + (lies ? ", lies" : ""), 6, y.get(place));
      pen.font = "12px system-ui, sans-serif";
    }
  }

  // A band behind the lane shows while a node leads.
  drawRoles(pen, place, y) {
    const changes = this.timeline.roles.get(place) ?? [];
    let [begin, role] = [this.view.from, this.timeline.roleAt(place, this.view.from)];
    if (role == null && changes.length === 0) role = this.roleOf(place);
    const band = (from, to) => {
      const [left, right] = [Math.max(LABEL, this.x(from)), Math.min(this.width - 8, this.x(to))];
      if (role !== "leader" || right <= left) return;
      pen.globalAlpha = 0.16;
      pen.fillStyle = colour("leader");
      pen.fillRect(left, y - 11, right - left, 22);
      pen.globalAlpha = 1;
    };
    for (const change of changes) {
      if (change.at <= this.view.from) continue;
      if (change.at > this.view.to) break;
      band(begin, change.at);
      [begin, role] = [change.at, change.role];
    }
    band(begin, this.view.to);
  }

  drawEvents(pen, y) {
    const { events } = this.timeline;
    // A message that is on its way for long may have been sent before this view.
    const first = this.timeline.position(this.view.from - Math.max(this.span * 0.5, 2000));
    const end = this.timeline.position(this.view.to);
    let [arrows, marks] = [0, 0];
    for (let n = first; n < end; n += 1) {
      if (this.isArrow(events[n], events[first])) arrows += 1;
      else if (this.isMark(events[n])) marks += 1;
    }
    const [arrowRanks, markRanks] = [arrows, marks].map((count) => Math.ceil(RANKS * Math.min(1, this.most / count)));
    this.leftOut = 0;
    for (let n = first; n < end; n += 1) {
      if (!this.isArrow(events[n], events[first])) continue;
      if (events[n].rank < arrowRanks) this.drawArrow(pen, y, events[n].arrow);
      else this.leftOut += 1;
    }
    for (let n = first; n < end; n += 1) {
      const event = events[n];
      if (!this.isMark(event) || !y.has(event.place)) continue;
      // Leadership changes and faults are never left out.
      const matters = event.role || event.kind === "life" || event.kind === "fault" || event.kind === "heal";
      if (event.rank < markRanks || matters) this.drawMark(pen, y.get(event.place), event);
    }
  }

  // Whether an event stands for an arrow in the view. Of two ends, the sender's does, unless it is filtered or before
  // `first`.
  isArrow(event, first) {
    if (!event.arrow || !this.passes(event)) return false;
    const { sent, received } = event.arrow;
    if ((received ?? sent).at_us < this.view.from) return false;
    return event === sent || (event === received && !(sent && sent.at_us >= first.at_us && this.passes(sent)));
  }

  isMark(event) {
    return !event.arrow && event.at_us >= this.view.from && this.passes(event);
  }

  drawArrow(pen, y, arrow) {
    const { sent, received } = arrow;
    const top = y.get(arrow.from);
    const bottom = y.get(arrow.to);
    const hasStart = sent != null && top != null;
    const hasEnd = received != null && bottom != null;
    if (!hasStart && !hasEnd) return;
    const event = sent ?? received;
    const stub = top != null && bottom != null ? Math.sign(bottom - top) * STUB : STUB;
    const x1 = hasStart ? this.x(sent.at_us) : this.x(received.at_us) - 5;
    const x2 = hasEnd ? this.x(received.at_us) : x1 + 5;
    const y1 = hasStart ? top : bottom - stub;
    const y2 = hasEnd ? bottom : top + stub;
    if (x2 < LABEL || x1 > this.width) return;
    const isLost = arrow.lost != null;
    const active = event === this.selected || event === this.hovered || (received != null && received === this.selected);
    pen.strokeStyle = pen.fillStyle = colour(isLost ? "bad" : arrow.group);
    pen.globalAlpha = sent && (received || isLost) ? 1 : 0.55;
    pen.lineWidth = active ? 3 : 1.3;
    if (isLost) pen.setLineDash([4, 3]);
    pen.beginPath();
    pen.moveTo(Math.max(LABEL - 4, x1), y1);
    pen.lineTo(x2, y2);
    pen.stroke();
    if (isLost) {
      pen.setLineDash([]);
      cross(pen, x2, y2, 4);
    } else if (received) head(pen, x1, y1, x2, y2);
    pen.globalAlpha = 1;
    this.place(event, x1, y1, x2, y2);
  }

  drawMark(pen, y, event) {
    const x = this.x(event.at_us);
    if (x < LABEL || x > this.width) return;
    const active = event === this.selected || event === this.hovered;
    const size = active ? 7 : 4.5;
    pen.lineWidth = 1.6;
    pen.strokeStyle = pen.fillStyle = colour(MARK_COLOURS.get(event.kind) ?? "faint");
    pen.beginPath();
    if (event.kind === "fault" || event.kind === "heal") {
      cross(pen, x, y, size + 1);
      return this.place(event, x, y);
    }
    if (event.kind === "disk") {
      pen.fillRect(x - 1, y + 5, 2.5, size + 2);
      return this.place(event, x, y + 8);
    }
    if (event.kind === "store" && event.slots) {
      pen.moveTo(x - size, y - 8);
      pen.lineTo(x - 1, y - 4);
      pen.lineTo(x + size, y - 12);
      pen.stroke();
      return this.place(event, x, y - 8);
    }
    if (event.kind === "request" || event.kind === "client") {
      const down = event.kind === "request" ? 1 : -1;
      pen.moveTo(x - size, y - down * size - 4);
      pen.lineTo(x + size, y - down * size - 4);
      pen.lineTo(x, y + down * size - 4);
      pen.fill();
      return this.place(event, x, y - 4);
    }
    if (event.role || event.kind === "life") {
      pen.moveTo(x, y - size - 2);
      pen.lineTo(x + size + 2, y);
      pen.lineTo(x, y + size + 2);
      pen.lineTo(x - size - 2, y);
      pen.closePath();
      pen.fill();
    } else {
      pen.arc(x, y, size - 1.5, 0, 2 * Math.PI);
      pen.stroke();
    }
    this.place(event, x, y);
  }

  // Notes where an event was drawn, in an item of the last frame if there is one.
  place(event, x1, y1, x2 = x1, y2 = y1) {
    const item = (this.items[this.drawn] ??= { event, x1, y1, x2, y2 });
    this.drawn += 1;
    item.event = event;
    item.x1 = x1;
    item.y1 = y1;
    item.x2 = x2;
    item.y2 = y2;
  }

  drawCursor(pen, height) {
    const x = this.x(this.cursor);
    if (x < LABEL || x > this.width) return;
    pen.strokeStyle = colour("mark");
    pen.lineWidth = 1.5;
    pen.beginPath();
    pen.moveTo(x, 4);
    pen.lineTo(x, height);
    pen.stroke();
  }

  // The event next to a position on the canvas.
  nearest(x, y) {
    let [best, distance] = [null, 9];
    for (const item of this.items) {
      const away = distanceTo(item, x, y);
      if (away < distance) [best, distance] = [item.event, away];
    }
    return best;
  }

  select(event) {
    this.selected = event;
    if (event && (event.at_us < this.view.from || event.at_us > this.view.to)) {
      this.show(event.at_us - this.span / 2, event.at_us + this.span / 2);
    }
    this.onSelect(event);
  }

  // The next or the previous event that is shown.
  step(by) {
    const { events } = this.timeline;
    let n = this.selected ? events.indexOf(this.selected) : this.timeline.position(this.view.from) - (by > 0 ? 1 : 0);
    do n += by;
    while (events[n] && !this.passes(events[n]));
    if (events[n]) this.select(events[n]);
    this.onMove();
  }

  listen() {
    const { canvas } = this;
    let drag = null;
    canvas.addEventListener("wheel", (event) => {
      event.preventDefault();
      if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) this.pan(event.deltaX / 1000);
      else this.zoom(1.0015 ** event.deltaY, this.at(event.offsetX));
    }, { passive: false });
    canvas.addEventListener("pointerdown", (event) => {
      drag = { x: event.offsetX, view: { ...this.view }, moved: false };
      canvas.setPointerCapture(event.pointerId);
    });
    canvas.addEventListener("pointermove", (event) => {
      if (!drag) {
        this.hovered = this.nearest(event.offsetX, event.offsetY);
        canvas.title = this.hovered ? describe(this.hovered) : "";
        canvas.style.cursor = this.hovered ? "pointer" : "grab";
        return;
      }
      const by = ((drag.x - event.offsetX) / (this.width - LABEL)) * this.span;
      if (Math.abs(drag.x - event.offsetX) < 4 && !drag.moved) return;
      drag.moved = true;
      this.show(drag.view.from + by, drag.view.to + by);
      this.onMove();
    });
    canvas.addEventListener("pointerup", (event) => {
      if (drag && !drag.moved) this.select(this.nearest(event.offsetX, event.offsetY));
      drag = null;
    });
    canvas.addEventListener("keydown", (event) => {
      const keys = {
        ArrowLeft: () => this.pan(-0.1), ArrowRight: () => this.pan(0.1),
        "+": () => this.zoom(0.7), "=": () => this.zoom(0.7), "-": () => this.zoom(1.4),
        n: () => this.step(1), p: () => this.step(-1),
      };
      if (!keys[event.key] || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      keys[event.key]();
    });
  }
}

// What an event is, in full: with the time that its message took, and why it was ignored.
export function describe(event) {
  const { sent, received } = event.arrow ?? {};
  let text = `${event.place}${event.lies ? " (lies)" : ""}: ${event.text}`;
  if (sent && received) text += `\ntook ${((received.at_us - sent.at_us) / 1000).toFixed(2)} ms`;
  if (event.arrow?.lost) text += `\nlost: ${event.arrow.lost}`;
  return text;
}

export function shortPlace(place) {
  return /^n\d/.test(place) ? `node ${place.slice(1)}` : place;
}

// A real run has clock times, with fractions of the second between them; a simulated one begins at 0.
function timeText(us, step, isReal) {
  const digits = Math.max(0, 6 - Math.floor(Math.log10(step)));
  if (!isReal) return `${(us / 1e6).toFixed(digits)} s`;
  return us % 1e6 === 0 ? clockText(us) : ((us % 1e6) / 1e6).toFixed(digits).slice(1);
}

function clockText(us) {
  const time = new Date(us / 1000);
  return [time.getHours(), time.getMinutes(), time.getSeconds()].map((part) => String(part).padStart(2, "0")).join(":");
}

function head(pen, x1, y1, x2, y2) {
  const angle = Math.atan2(y2 - y1, x2 - x1);
  pen.beginPath();
  pen.moveTo(x2, y2);
  pen.lineTo(x2 - 7 * Math.cos(angle + 0.4), y2 - 7 * Math.sin(angle + 0.4));
  pen.lineTo(x2 - 7 * Math.cos(angle - 0.4), y2 - 7 * Math.sin(angle - 0.4));
  pen.fill();
}

function cross(pen, x, y, size) {
  pen.beginPath();
  pen.moveTo(x - size, y - size);
  pen.lineTo(x + size, y + size);
  pen.moveTo(x + size, y - size);
  pen.lineTo(x - size, y + size);
  pen.stroke();
}

function distanceTo({ x1, y1, x2, y2 }, x, y) {
  const [dx, dy] = [x2 - x1, y2 - y1];
  const length = dx * dx + dy * dy;
  const share = length === 0 ? 0 : Math.min(1, Math.max(0, ((x - x1) * dx + (y - y1) * dy) / length));
  return Math.hypot(x - x1 - share * dx, y - y1 - share * dy);
}
