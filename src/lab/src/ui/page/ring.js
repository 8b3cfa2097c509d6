// The nodes on a circle, with their timers, their links, and the messages that fly between them. A line that is drawn
// between nodes splits the network.

import { el, joined, lastOf, render, required, setAttributes, targetOf, unique, write } from "./dom.js";

const RING_WIDTH = 340;
const RING_HEIGHT = 282;
const RING_CENTRE = { x: RING_WIDTH / 2, y: RING_HEIGHT / 2 };
const RING_RADIUS = { x: 118, y: 100 };
const SECTOR_RADIUS = { x: 168, y: 143 };
const MAX_NODE_RADIUS = 33;
const MAX_DOTS = 40;
/** A drawn line splits the network only if it is longer than this. */
const MIN_CUT_LENGTH = 50;

/**
 * @typedef {object} RingHandlers
 * @property {(id: NodeId) => void} onSelect
 * @property {(one: NodeId, other: NodeId) => void} onLink
 * @property {(groups: NodeId[][]) => void} onPartition
 */

export class Ring {
  #sideLayer = el("g");
  #linkLayer = el("g");
  #nodeLayer = el("g");
  #dots = Array.from({ length: MAX_DOTS }, () => el("circle", { r: 0 }));
  #knife = el("line", { class: "knife", visibility: "hidden" });
  #nodeRadius = MAX_NODE_RADIUS;
  /** @type {Map<NodeId, Point>} */
  #places = new Map();
  /** @type {RingNode[]} */
  #nodes = [];
  /**
   * Where the line begins that the user is drawing.
   * @type {Point | null}
   */
  #cutStart = null;

  /**
   * @param {HTMLElement} container
   * @param {RingHandlers} handlers
   */
  constructor(container, handlers) {
    this.handlers = handlers;
    this.svg = el(
      "svg",
      { viewBox: `0 0 ${RING_WIDTH} ${RING_HEIGHT}`, role: "group", "aria-label": "The nodes and their links" },
      this.#sideLayer,
      this.#linkLayer,
      el("g", { class: "dots" }, this.#dots),
      this.#nodeLayer,
      this.#knife,
    );
    container.replaceChildren(this.svg);
    this.svg.addEventListener("pointerdown", (event) => this.#beginCut(event));
    window.addEventListener("pointermove", (event) => this.#moveKnife(event));
    window.addEventListener("pointerup", (event) => this.#finishCut(event));
    window.addEventListener("pointercancel", () => this.#dropKnife());
  }

  /**
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   * @param {NodeId | null} selected
   */
  update(scene, protocol, selected) {
    const { nodes, partition, links } = scene;
    const ids = nodes.map(({ id }) => id);
    const states = nodes.map(({ state }) => state);
    // The sides of a partition sit together. With a bridge there are no sides, and only the links show the cuts.
    const hasBridge = unique(partition.flat()).length < partition.flat().length;
    const sides = hasBridge ? [] : partition;
    const order = unique([...sides.flat(), ...ids]).filter((id) => ids.includes(id));
    this.#nodeRadius = Math.min(MAX_NODE_RADIUS, 250 / order.length);
    this.#places = new Map(order.map((id, seat) => [id, seatPlace(seat, order.length)]));

    render(this.#sideLayer, [sides, order], () => sides.map((side, n) => drawSide(side, n, order)));
    render(this.#linkLayer, [order, partition, links, states], () => this.#drawLinks(scene, sides));
    render(this.#nodeLayer, ids, () => {
      this.#nodes = ids.map((id) => new RingNode(id, () => this.handlers.onSelect(id)));
      return this.#nodes.map(({ element }) => element);
    });
    for (const [n, node] of nodes.entries()) {
      this.#nodes[n].update(node, scene, protocol, node.id === selected);
      this.#nodes[n].moveTo(this.#placeOf(node.id), this.#nodeRadius);
    }
  }

  /** @param {NodeId} id */
  #placeOf(id) {
    return required(this.#places.get(id));
  }

  /**
   * @param {Scene} scene
   * @param {NodeId[][]} sides No link is drawn from one side to another.
   */
  #drawLinks(scene, sides) {
    return scene.nodes.map((one) => {
      const peers = scene.nodes.filter(({ id }) => id > one.id && !separates(sides, one.id, id));
      return peers.map((other) => this.#drawLink(scene, one, other));
    });
  }

  /**
   * @param {Scene} scene
   * @param {SceneNode} one
   * @param {SceneNode} other
   */
  #drawLink(scene, one, other) {
    const ends = lineBetween(this.#placeOf(one.id), this.#placeOf(other.id));
    const there = linkFaults(scene, one.id, other.id);
    const back = linkFaults(scene, other.id, one.id);
    const state = linkState(scene, one, other);
    const faults = [...there, ...back].map(({ text }) => text).join("\n");
    const tooltip = el("title", {}, faults || `between ${one.id} and ${other.id}: ${state}`);
    return [
      el("line", { ...ends, class: `link ${state}` }),
      this.#drawFault(one.id, other.id, there),
      this.#drawFault(other.id, one.id, back),
      // A wider, invisible line is easier to hit.
      el("line", { ...ends, class: "link-area", onclick: () => this.handlers.onLink(one.id, other.id) }, tooltip),
    ];
  }

  /**
   * Draws an arrow beside a link, in the direction that is faulty.
   * @param {NodeId} from
   * @param {NodeId} to
   * @param {SceneLink[]} faults
   */
  #drawFault(from, to, faults) {
    if (faults.length === 0) return null;
    const start = this.#placeOf(from);
    const end = this.#placeOf(to);
    const tip = distance(start, end) - this.#nodeRadius - 7;
    const degrees = (Math.atan2(end.y - start.y, end.x - start.x) * 180) / Math.PI;
    const transform = `translate(${start.x} ${start.y}) rotate(${degrees}) translate(0 4)`;
    const state = faults.some((fault) => fault.is_cut) ? "cut" : "faulty";
    const shaft = el("line", { x1: this.#nodeRadius + 7, x2: tip - 8, class: `link ${state}` });
    const head = el("path", { d: `M${tip} 0l-9 4v-8z` });
    return el("g", { class: "fault", "data-way": `${from}>${to}`, transform }, shaft, head);
  }

  /**
   * Shows messages on their way.
   * @param {Flight[]} flights
   */
  fly(flights) {
    for (const [n, dot] of this.#dots.entries()) {
      const attributes = flights[n] && this.#dotAttributes(flights[n]);
      setAttributes(dot, attributes ?? { r: 0 });
    }
  }

  /** @param {Flight} flight */
  #dotAttributes({ arrow, share }) {
    const from = this.#places.get(parseInt(arrow.from, 10));
    const to = this.#places.get(parseInt(arrow.to, 10));
    if (!from || !to) return null;
    // What is lost ends half-way.
    const progress = Math.min(share, arrow.lost ? 0.5 : 1);
    return {
      class: arrow.lost ? "lost" : arrow.phase,
      r: arrow.phase === "heartbeat" ? 3 : 5,
      cx: from.x + (to.x - from.x) * progress,
      cy: from.y + (to.y - from.y) * progress,
    };
  }

  /** @param {PointerEvent} event */
  #pointOf({ clientX, clientY }) {
    return new DOMPoint(clientX, clientY).matrixTransform(this.svg.getScreenCTM()?.inverse());
  }

  /** @param {PointerEvent} event */
  #beginCut(event) {
    this.#cutStart = targetOf(event, ".node") ? null : this.#pointOf(event);
  }

  /** @param {PointerEvent} event */
  #moveKnife(event) {
    if (!this.#cutStart) return;
    const end = this.#pointOf(event);
    const visibility = distance(this.#cutStart, end) > MIN_CUT_LENGTH ? "visible" : "hidden";
    setAttributes(this.#knife, { ...lineBetween(this.#cutStart, end), visibility });
  }

  /** @param {PointerEvent} event */
  #finishCut(event) {
    const start = this.#cutStart;
    if (!start) return;
    this.#dropKnife();
    const end = this.#pointOf(event);
    if (distance(start, end) <= MIN_CUT_LENGTH) return;
    const ids = [...this.#places.keys()];
    const oneSide = ids.filter((id) => sideOfLine(start, end, this.#placeOf(id)) > 0);
    const otherSide = ids.filter((id) => !oneSide.includes(id));
    if (oneSide.length > 0 && otherSide.length > 0) this.handlers.onPartition([oneSide, otherSide]);
  }

  #dropKnife() {
    this.#cutStart = null;
    this.#knife.setAttribute("visibility", "hidden");
  }
}

/** The circle of one node, with its labels and its timer. */
class RingNode {
  #timer = el("circle", { class: "timer", r: 38, pathLength: 100, transform: "rotate(-90)" });
  #role = el("text", { class: "role", y: 5 });
  #epoch = el("text", { class: "role", y: 18 });
  #notes = el("text", { class: "notes" });

  /**
   * @param {NodeId} id
   * @param {() => void} onSelect
   */
  constructor(id, onSelect) {
    /** @param {Event} event */
    const onclick = (event) => {
      event.preventDefault();
      onSelect();
    };
    /** @param {KeyboardEvent} event */
    const onkeydown = (event) => {
      if (event.key === "Enter" || event.key === " ") onclick(event);
    };
    const body = el("circle", { class: "body", r: MAX_NODE_RADIUS });
    const name = el("text", { class: "name", y: -12 }, id);
    const labels = [name, " ", this.#role, " ", this.#epoch, " ", this.#notes];
    this.element = el(
      "g",
      { tabindex: 0, role: "button", "aria-roledescription": "node", "data-node": id, onclick, onkeydown },
      body,
      this.#timer,
      labels,
    );
  }

  /**
   * @param {SceneNode} node
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   * @param {boolean} isSelected
   */
  update(node, scene, protocol, isSelected) {
    const role = roleOf(node, protocol);
    write(this.#role, role);
    setAttributes(this.#role, { class: role.length > 9 ? "role long" : "role" });
    write(this.#epoch, node.epoch == null ? "" : `${protocol.epoch} ${node.epoch}`);

    const accusation = node.id in scene.convicted ? "convicted" : node.attack && "lies";
    const notes = [accusation, node.disk && `disk ${node.disk}`, node.member_role !== "voter" && node.member_role];
    write(this.#notes, joined(notes, ", "));

    const leads = node.status?.role === "leader" ? "leads" : "";
    const lies = accusation ? "lies" : "";
    setAttributes(this.element, { class: `node ${node.state} ${leads} ${lies}`, "aria-pressed": isSelected });

    const [, left_ms = 0, longest_ms = 1] = node.log?.timer ?? [];
    setAttributes(this.#timer, { "stroke-dasharray": `${Math.round((100 * left_ms) / longest_ms)} 100` });
  }

  /**
   * @param {Point} place
   * @param {number} radius
   */
  moveTo({ x, y }, radius) {
    const isAtBottom = y > RING_CENTRE.y + 70;
    setAttributes(this.#notes, { y: isAtBottom ? -48 : 50 });
    this.element.style.transform = `translate(${x}px, ${y}px) scale(${radius / MAX_NODE_RADIUS})`;
  }
}

/**
 * A node's role in its protocol's terms, or else why it has no role.
 * @param {SceneNode} node
 * @param {ProtocolInfo} protocol
 */
export function roleOf({ status, state }, protocol) {
  if (!status) return state;
  return status.role === "pre-candidate" ? status.role : protocol[status.role];
}

/**
 * @param {NodeId[][]} partition
 * @param {NodeId} one
 * @param {NodeId} other
 */
export function separates(partition, one, other) {
  return partition.length > 0 && !partition.some((side) => side.includes(one) && side.includes(other));
}

/**
 * The faults of a link in one direction.
 * @param {Scene} scene
 * @param {NodeId} from
 * @param {NodeId} to
 */
export function linkFaults({ links }, from, to) {
  return links.filter((fault) => fault.from.includes(from) && fault.to.includes(to));
}

/**
 * @param {Scene} scene
 * @param {SceneNode} one
 * @param {SceneNode} other
 */
function linkState({ partition }, one, other) {
  if (separates(partition, one.id, other.id)) return "cut";
  return one.state === "running" && other.state === "running" ? "up" : "down";
}

/**
 * Draws one side of a partition: a sector, with a crack where it begins.
 * @param {NodeId[]} side
 * @param {number} number
 * @param {NodeId[]} order All nodes, clockwise.
 */
function drawSide(side, number, order) {
  const from = seatAngle(order.indexOf(side[0]) - 0.5, order.length);
  const to = seatAngle(order.indexOf(lastOf(side)) + 0.5, order.length);
  const largeArcFlag = Number(to - from > Math.PI);
  const centre = sectorPoint(0, 0);
  const arc = `A${SECTOR_RADIUS.x} ${SECTOR_RADIUS.y} 0 ${largeArcFlag} 1 ${sectorPoint(to, SECTOR_RADIUS.x)}`;
  const zigzag = Array.from({ length: 12 }, (_, n) => sectorPoint(from, 14 * (n + 1), n % 2 ? 4 : -4));
  return [
    el("path", { class: `side side-${number % 2}`, d: `M${centre}L${sectorPoint(from, SECTOR_RADIUS.x)}${arc}z` }),
    el("path", { class: "crack", d: `M${centre}L${zigzag.join("L")}` }),
  ];
}

/**
 * The coordinates of a point in a sector's path. The ring is a little wider than high.
 * @param {number} angle
 * @param {number} radius
 * @param {number} [sideways]
 */
function sectorPoint(angle, radius, sideways = 0) {
  const x = RING_CENTRE.x + radius * Math.cos(angle) - sideways * Math.sin(angle);
  const y = RING_CENTRE.y + 0.85 * radius * Math.sin(angle) + sideways * Math.cos(angle);
  return `${x} ${y}`;
}

/**
 * @param {number} seat Counts clockwise from the top.
 * @param {number} seats
 */
function seatAngle(seat, seats) {
  return (2 * Math.PI * seat) / seats - Math.PI / 2;
}

/**
 * @param {number} seat
 * @param {number} seats
 */
function seatPlace(seat, seats) {
  const angle = seatAngle(seat, seats);
  return { x: RING_CENTRE.x + RING_RADIUS.x * Math.cos(angle), y: RING_CENTRE.y + RING_RADIUS.y * Math.sin(angle) };
}

/**
 * @param {Point} start
 * @param {Point} end
 */
function lineBetween(start, end) {
  return { x1: start.x, y1: start.y, x2: end.x, y2: end.y };
}

/**
 * @param {Point} start
 * @param {Point} end
 */
function distance(start, end) {
  return Math.hypot(end.x - start.x, end.y - start.y);
}

/**
 * A number that is positive for points on one side of a line, and negative on the other side.
 * @param {Point} start
 * @param {Point} end
 * @param {Point} point
 */
function sideOfLine(start, end, point) {
  return (end.x - start.x) * (point.y - start.y) - (end.y - start.y) * (point.x - start.x);
}
