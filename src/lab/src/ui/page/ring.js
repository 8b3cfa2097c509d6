// The nodes on a circle, with the messages that fly between them. A line that is drawn between nodes splits the
// network.

import { colour, el, hasChanged, write } from "./dom.js";
import { clockLead, diskOf } from "./panels.js";

const SIZE = 360;
const RADIUS = 128;
const NODE = 31;
// A message is visible for at least this long.
const FLIGHT_MS = 350;
const MAX_DOTS = 150;

export class Ring {
  constructor(element, { onSelect, onLink, onPartition }) {
    Object.assign(this, { onSelect, onLink, onPartition });
    this.links = el("g");
    this.nodes = el("g");
    this.cut = el("line", { class: "cut-line", visibility: "hidden" });
    this.svg = el("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, role: "group", "aria-label": "The nodes and their links" },
      this.links, this.nodes, this.cut);
    this.canvas = el("canvas", { "aria-hidden": "true" });
    element.replaceChildren(this.svg, this.canvas);
    this.places = new Map();
    this.selected = null;
    this.listen();
  }

  update(latest, words) {
    this.draw(latest, words);
    for (const { id, last, committed } of latest.status.nodes) {
      write(this.nodes.querySelector(`[data-node="${id}"] .position`), last == null ? "" : `${committed} of ${last}`);
    }
  }

  draw(latest, words) {
    const { status, info } = latest;
    const nodes = status.nodes;
    const known = [nodes.map((node) => [node.id, node.state, node.reachable, node.role, node.epoch,
      node.cut_off_from, notesOf(latest, node)]), info.links, this.selected, status.leader, status.protocol];
    // What is replaced cannot be clicked, so nothing here may depend on what changes all the time.
    if (!hasChanged(this.svg, known)) return;
    this.places = new Map(nodes.map((node, n) => {
      const angle = (2 * Math.PI * n) / nodes.length - Math.PI / 2;
      return [node.id, [SIZE / 2 + RADIUS * Math.cos(angle), SIZE / 2 + RADIUS * Math.sin(angle)]];
    }));
    this.drawLinks(nodes, info);
    const focused = document.activeElement?.getAttribute("data-node");
    this.nodes.replaceChildren(...nodes.map((node) => this.drawNode(node, latest, words)));
    if (focused) this.nodes.querySelector(`[data-node="${focused}"]`)?.focus();
  }

  drawLinks(nodes, info) {
    const lines = [];
    for (const one of nodes) {
      for (const other of nodes.filter((other) => other.id > one.id)) {
        const [[x1, y1], [x2, y2]] = [this.places.get(one.id), this.places.get(other.id)];
        const [there, back] = [faultsOf(info, one, other), faultsOf(info, other, one)];
        const isDown = [one, other].some((node) => node.state !== "running" && node.state !== "unknown");
        const isCut = there.includes("cut") && back.includes("cut");
        const state = isCut ? "cut" : isDown ? "down" : "up";
        const way = (from, to, faults) => `from node ${from.id} to node ${to.id}: ${faults.join(", ") || state}`;
        const text = `${way(one, other, there)}\n${way(other, one, back)}`;
        lines.push(el("line", { x1, y1, x2, y2, class: `link ${state}` }));
        if (!isCut && there.length) lines.push(this.drawFault(one.id, other.id, there));
        if (!isCut && back.length) lines.push(this.drawFault(other.id, one.id, back));
        // A wider, invisible line is easier to hit.
        lines.push(el("line", { x1, y1, x2, y2, class: "link-area", onclick: () => this.onLink(one.id, other.id) },
          el("title", {}, text)));
      }
    }
    this.links.replaceChildren(...lines);
  }

  // An arrow beside a link, in the direction that is faulty.
  drawFault(from, to, faults) {
    const [[x1, y1], [x2, y2]] = [this.places.get(from), this.places.get(to)];
    const [end, degrees] = [Math.hypot(x2 - x1, y2 - y1) - NODE - 4, (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI];
    return el("g", { class: "fault", "data-way": `${from}>${to}`, transform: `translate(${x1} ${y1}) rotate(${degrees}) translate(0 5)` },
      el("line", { x1: NODE + 4, x2: end - 8, class: `link ${faults.includes("cut") ? "cut" : "faulty"}` }),
      el("path", { d: `M${end} 0l-10 4.5v-9z` }));
  }

  drawNode(node, latest, words) {
    const [x, y] = this.places.get(node.id);
    const leads = latest.status.leader === node.id;
    const state = !["running", "unknown"].includes(node.state) ? node.state : node.reachable ? "running" : "silent";
    const role = node.role == null ? state : words[node.role] ?? node.role;
    const notes = notesOf(latest, node);
    const label = `node ${node.id}, ${role}, ${words.epochWord} ${words.showEpoch(node)}${notes.length ? `, ${notes.join(", ")}` : ""}`;
    const choose = () => this.onSelect(node.id);
    return el("g", {
      class: `node ${state} ${leads ? "leads" : ""} ${node.malicious ? "lies" : ""} ${this.selected === node.id ? "selected" : ""}`,
      tabindex: 0, role: "button", "aria-label": label, "data-node": node.id, "aria-pressed": String(this.selected === node.id),
      onclick: choose,
      onkeydown: (event) => {
        if (event.key !== "Enter" && event.key !== " ") return;
        event.preventDefault();
        choose();
      },
    },
    el("title", {}, label),
    el("circle", { cx: x, cy: y, r: NODE }),
    el("text", { x, y: y - 8, class: "name" }, node.id),
    el("text", { x, y: y + 8, class: role.length > 10 ? "role long" : "role" }, role),
    el("text", { x, y: y + 20, class: "role" }, node.epoch == null ? "" : `${words.epochWord} ${words.showEpoch(node)}`),
    el("text", { x, y: y - 38, class: "position" }),
    el("text", { x, y: y + 45, class: "notes" }, notes.join(", ")));
  }

  // Draws the messages on their way at a time of the run. `speed` is how much faster than real time it passes.
  fly(timeline, at, speed, hidden) {
    const [scale, width] = [window.devicePixelRatio || 1, this.svg.clientWidth || SIZE];
    const pixels = Math.round(width * scale);
    if (this.canvas.width !== pixels) [this.canvas.width, this.canvas.height] = [pixels, pixels];
    const pen = this.canvas.getContext("2d");
    pen.setTransform(pixels / SIZE, 0, 0, pixels / SIZE, 0, 0);
    pen.clearRect(0, 0, SIZE, SIZE);
    const shortest = FLIGHT_MS * 1000 * speed;
    let dots = 0;
    const end = timeline.position(at);
    for (let n = timeline.position(at - shortest - 1000); n < end && dots < MAX_DOTS; n += 1) {
      const event = timeline.events[n];
      const { arrow } = event;
      if (event.kind !== "send" || hidden.has(arrow.group)) continue;
      const from = this.places.get(parseInt(arrow.from.slice(1), 10));
      const to = this.places.get(parseInt(arrow.to.slice(1), 10));
      if (!from || !to) continue;
      const took = Math.max(shortest, (arrow.received?.at_us ?? 0) - event.at_us);
      let share = (at - event.at_us) / took;
      if (share > 1) continue;
      // What is lost disappears half-way.
      if (arrow.lost) share = Math.min(share, 0.5);
      pen.fillStyle = colour(arrow.lost ? "bad" : arrow.group);
      pen.beginPath();
      // From the edge of one circle to that of the other.
      const edge = NODE / Math.sqrt((to[0] - from[0]) ** 2 + (to[1] - from[1]) ** 2);
      const way = edge + (1 - 2 * edge) * share;
      pen.arc(from[0] + (to[0] - from[0]) * way, from[1] + (to[1] - from[1]) * way, 3.4, 0, 2 * Math.PI);
      pen.fill();
      dots += 1;
    }
  }

  listen() {
    let start = null;
    const point = (event) => {
      const box = this.svg.getBoundingClientRect();
      return [((event.clientX - box.left) / box.width) * SIZE, ((event.clientY - box.top) / box.height) * SIZE];
    };
    this.svg.addEventListener("pointerdown", (event) => {
      if (!event.target.closest(".node")) start = point(event);
    });
    window.addEventListener("pointermove", (event) => {
      if (!start) return;
      const [x, y] = point(event);
      const long = Math.hypot(x - start[0], y - start[1]) > 30;
      this.cut.setAttribute("visibility", long ? "visible" : "hidden");
      for (const [name, value] of Object.entries({ x1: start[0], y1: start[1], x2: x, y2: y })) this.cut.setAttribute(name, value);
    });
    window.addEventListener("pointerup", (event) => {
      if (!start) return;
      const [from, to] = [start, point(event)];
      start = null;
      this.cut.setAttribute("visibility", "hidden");
      if (Math.hypot(to[0] - from[0], to[1] - from[1]) < 60) return;
      const side = ([x, y]) => (to[0] - from[0]) * (y - from[1]) - (to[1] - from[1]) * (x - from[0]) > 0;
      const ids = [...this.places.keys()];
      const groups = [true, false].map((wanted) => ids.filter((id) => side(this.places.get(id)) === wanted));
      if (groups.every((group) => group.length > 0)) this.onPartition(groups);
    });
  }
}

// What is unusual about a node.
function notesOf(latest, node) {
  const [disk, lead] = [diskOf(latest, node), clockLead(latest, node)];
  return [
    node.malicious ? `lies: ${node.malicious}` : null,
    disk === "ok" ? null : `disk ${disk}`,
    lead ? `clock +${lead} ms` : null,
    node.standing === "voter" ? null : node.standing,
  ].filter(Boolean);
}

// What happens to messages from one node to another, in a word or a few for each fault.
function faultsOf(info, from, to) {
  if (from.cut_off_from.includes(to.id) || to.cut_off_from.includes(from.id)) return ["cut"];
  return info.links.filter((fault) => fault.from.includes(from.id) && fault.to.includes(to.id))
    .map(({ effect, kinds }) => [effect.lose === 1000 ? "cut" : Object.keys(effect)[0], ...kinds].join(" "));
}
