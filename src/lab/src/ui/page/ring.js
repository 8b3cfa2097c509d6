// The nodes on a circle, with their timers, their links, and the messages that fly between them. A line that is drawn
// between nodes splits the network.

import { el, render, write } from "./dom.js";

const [RING_WIDTH, RING_HEIGHT] = [340, 282];
const [MIDDLE_X, MIDDLE_Y] = [RING_WIDTH / 2, RING_HEIGHT / 2];
const MAX_DOTS = 40;

export class Ring {
  constructor(element, { onSelect, onLink, onPartition }) {
    Object.assign(this, { onSelect, onLink, onPartition, places: new Map(), elements: new Map() });
    [this.sides, this.links, this.nodes] = [el("g"), el("g"), el("g")];
    this.dots = Array.from({ length: MAX_DOTS }, () => el("circle", { r: 0 }));
    this.knife = el("line", { class: "knife", visibility: "hidden" });
    this.svg = el("svg", { viewBox: `0 0 ${RING_WIDTH} ${RING_HEIGHT}`, role: "group", "aria-label": "The nodes and their links" },
      this.sides, this.links, el("g", { class: "dots" }, this.dots), this.nodes, this.knife);
    element.replaceChildren(this.svg);
    this.listen();
  }

  update(scene, words, selected) {
    const { nodes, partition, links } = scene;
    // The sides of a partition sit together. With a bridge there are no sides, and only the links show the cuts.
    const sides = partition.flat().length === new Set(partition.flat()).size ? partition : [];
    const order = [...new Set([...sides.flat(), ...nodes.map(({ id }) => id)])].filter((id) => nodes.some((node) => node.id === id));
    const angle = (n) => (2 * Math.PI * n) / order.length - Math.PI / 2;
    this.radius = Math.min(33, 250 / order.length);
    this.places = new Map(order.map((id, n) => [id, [MIDDLE_X + 118 * Math.cos(angle(n)), MIDDLE_Y + 100 * Math.sin(angle(n))]]));
    render(this.sides, [sides, order], () => sides.map((side, n) => drawSide(angle(order.indexOf(side[0]) - 0.5), angle(order.indexOf(side.at(-1)) + 0.5), n)));
    render(this.links, [order, partition, links, nodes.map(({ state }) => state)], () => this.drawLinks(scene, sides.length > 0));
    render(this.nodes, nodes.map(({ id }) => id), () => {
      this.elements = new Map(nodes.map(({ id }) => [id, this.newNode(id)]));
      return [...this.elements.values()];
    });
    for (const node of nodes) this.updateNode(this.elements.get(node.id), node, scene, words, selected);
  }

  newNode(id) {
    const choose = (event) => {
      if (event.type === "keydown" && event.key !== "Enter" && event.key !== " ") return;
      event.preventDefault();
      this.onSelect(id);
    };
    return el("g", { tabindex: 0, role: "button", "aria-roledescription": "node", "data-node": id, onclick: choose, onkeydown: choose },
      el("circle", { class: "body", r: 33 }), el("circle", { class: "timer", r: 38, pathLength: 100, transform: "rotate(-90)" }),
      el("text", { class: "name", y: -12 }, id), " ", el("text", { class: "role", y: 5 }), " ", el("text", { class: "role", y: 18 }), " ", el("text", { class: "notes" }));
  }

  updateNode(element, node, scene, words, selected) {
    const [, timer, , role, epoch, notes] = element.children;
    const [x, y] = this.places.get(node.id);
    const isConvicted = node.id in scene.convicted;
    const texts = [roleOf(node, words), node.epoch == null ? "" : `${words.epoch} ${node.epoch}`,
      [isConvicted ? "convicted" : node.attack && "lies", node.disk && `disk ${node.disk}`, node.member_role !== "voter" && node.member_role].filter(Boolean).join(", ")];
    [role, epoch, notes].forEach((text, n) => write(text, texts[n]));
    const set = (target, name, value) => target.getAttribute(name) === value || target.setAttribute(name, value);
    set(role, "class", texts[0].length > 9 ? "role long" : "role");
    set(notes, "y", y > MIDDLE_Y + 70 ? "-48" : "50");
    set(element, "class", `node ${node.state} ${node.status?.role === "leader" ? "leads" : ""} ${node.attack || isConvicted ? "lies" : ""}`);
    set(element, "aria-pressed", String(selected === node.id));
    element.style.transform = `translate(${x}px, ${y}px) scale(${this.radius / 33})`;
    const [, left = 0, most = 1] = node.log?.timer ?? [];
    set(timer, "stroke-dasharray", `${Math.round((100 * left) / most)} 100`);
  }

  drawLinks({ nodes, partition, links }, hasSides) {
    const faultsOf = (from, to) => links.filter((fault) => fault.from.includes(from.id) && fault.to.includes(to.id));
    return nodes.flatMap((one) => nodes.filter((other) => other.id > one.id).map((other) => {
      const isSplit = partition.length > 0 && !partition.some((side) => side.includes(one.id) && side.includes(other.id));
      if (isSplit && hasSides) return null;
      const [[x1, y1], [x2, y2]] = [this.places.get(one.id), this.places.get(other.id)];
      const [there, back] = [faultsOf(one, other), faultsOf(other, one)];
      const state = isSplit ? "cut" : one.state === "running" && other.state === "running" ? "up" : "down";
      const text = [...there, ...back].map((fault) => fault.text).join("\n") || `between ${one.id} and ${other.id}: ${state}`;
      return [el("line", { x1, y1, x2, y2, class: `link ${state}` }), this.drawFault(one.id, other.id, there), this.drawFault(other.id, one.id, back),
        // A wider, invisible line is easier to hit.
        el("line", { x1, y1, x2, y2, class: "link-area", onclick: () => this.onLink(one.id, other.id) }, el("title", {}, text))];
    }));
  }

  // An arrow beside a link, in the direction that is faulty.
  drawFault(from, to, faults) {
    if (faults.length === 0) return null;
    const [[x1, y1], [x2, y2]] = [this.places.get(from), this.places.get(to)];
    const [end, degrees] = [Math.hypot(x2 - x1, y2 - y1) - this.radius - 7, (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI];
    return el("g", { class: "fault", "data-way": `${from}>${to}`, transform: `translate(${x1} ${y1}) rotate(${degrees}) translate(0 4)` },
      el("line", { x1: this.radius + 7, x2: end - 8, class: `link ${faults.some((fault) => fault.is_cut) ? "cut" : "faulty"}` }),
      el("path", { d: `M${end} 0l-9 4v-8z` }));
  }

  // Shows messages on their way: each is an arrow, and the share of the way that it has come.
  fly(flights) {
    this.dots.forEach((dot, n) => {
      const [arrow, share] = flights[n] ?? [];
      const [from, to] = [arrow?.from, arrow?.to].map((lane) => this.places.get(parseInt(lane, 10)));
      if (!from || !to) return void (dot.getAttribute("r") === "0" || dot.setAttribute("r", 0));
      // What is lost ends half-way.
      const way = Math.min(share, arrow.lost ? 0.5 : 1);
      const attributes = { class: arrow.lost ? "lost" : arrow.phase, r: arrow.phase === "heartbeat" ? 3 : 5, cx: from[0] + (to[0] - from[0]) * way, cy: from[1] + (to[1] - from[1]) * way };
      for (const name in attributes) dot.setAttribute(name, attributes[name]);
    });
  }

  listen() {
    let start = null;
    const point = ({ clientX, clientY }) => new DOMPoint(clientX, clientY).matrixTransform(this.svg.getScreenCTM().inverse());
    const isLong = (end) => Math.hypot(end.x - start.x, end.y - start.y) > 50;
    this.svg.addEventListener("pointerdown", (event) => { start = event.target.closest(".node") ? null : point(event); });
    window.addEventListener("pointermove", (event) => {
      if (!start) return;
      const end = point(event);
      const attributes = { x1: start.x, y1: start.y, x2: end.x, y2: end.y, visibility: isLong(end) ? "visible" : "hidden" };
      for (const name in attributes) this.knife.setAttribute(name, attributes[name]);
    });
    const finish = (event) => {
      if (start && event.type === "pointerup" && isLong(point(event))) {
        const end = point(event);
        const isLeft = ([x, y]) => (end.x - start.x) * (y - start.y) - (end.y - start.y) * (x - start.x) > 0;
        const groups = [true, false].map((wanted) => [...this.places.keys()].filter((id) => isLeft(this.places.get(id)) === wanted));
        if (groups.every((group) => group.length > 0)) this.onPartition(groups);
      }
      start = null;
      this.knife.setAttribute("visibility", "hidden");
    };
    for (const name of ["pointerup", "pointercancel"]) window.addEventListener(name, finish);
  }
}

// A node's role in its protocol's terms, or else why it has none.
export function roleOf({ status, state }, words) {
  return status ? words[status.role] ?? status.role : state;
}

// One side of a partition: a sector between two angles, with a crack where it begins.
function drawSide(from, to, number) {
  const at = (angle, radius, aside = 0) => `${MIDDLE_X + radius * Math.cos(angle) - aside * Math.sin(angle)} ${MIDDLE_Y + 0.85 * radius * Math.sin(angle) + aside * Math.cos(angle)}`;
  const crack = Array.from({ length: 12 }, (_, n) => at(from, 14 * (n + 1), n % 2 ? 4 : -4));
  return [el("path", { class: `side side-${number % 2}`, d: `M${at(0, 0)}L${at(from, 168)}A168 143 0 ${Number(to - from > Math.PI)} 1 ${at(to, 168)}z` }),
    el("path", { class: "crack", d: `M${at(0, 0)}L${crack.join("L")}` })];
}
