// The newest slots of the log at each node, and the phase that each has reached.

import { el, write } from "./dom.js";

const SLOTS = 24;
// Columns with long numbers are wider, so fewer of them fit.
const [LONG_NUMBER, WIDE_SLOTS] = [1000, 12];
// If all slots are new in each status, nobody can read them. The table then stands still for this long.
const READING_MS = 2000;
const LETTERS = { stored: "s", "pre-prepared": "pp", prepared: "p", committed: "c", executed: "e" };

export class Slots {
  constructor(element) {
    this.last = 0;
    this.painted = -Infinity;
    this.rows = el("tbody");
    this.legend = el("p", { class: "help" });
    element.replaceChildren(el("div", { class: "scrolls" }, el("table", { "aria-label": "The newest slots" }, this.rows)), this.legend);
  }

  update(status, timeline, protocol) {
    const hasWindow = protocol.details.some(([name]) => name === "high_water_mark");
    const prepares = protocol.messages.some((kind) => kind.shows_prepared);
    const last = Math.max(0, ...status.nodes.map((node) => node.last ?? 0));
    const count = Math.min(last, last < LONG_NUMBER ? SLOTS : WIDE_SLOTS);
    const isRacing = last - this.last > count;
    this.last = last;
    if (isRacing && performance.now() - this.painted < READING_MS) return;
    this.painted = performance.now();
    const slots = Array.from({ length: count }, (_, n) => last - count + 1 + n);
    const prepared = prepares ? preparedOf(timeline, slots[0]) : null;
    const limits = hasWindow ? ["stable checkpoint", "watermarks"] : ["snapshot"];
    const limit = (text) => [text, "limit"];
    const row = (node) => {
      const name = [`node ${node.id}`];
      if (node.last == null) return [name, ...slots.map(() => ["", "absent"]), limit(node.state === "running" ? "does not answer" : node.state)];
      const { stable_checkpoint: checkpoint = node.snapshot, low_water_mark: low, high_water_mark: high } = node.details;
      const cell = (slot) => {
        const phase = phaseOf(node, slot, prepared);
        return [LETTERS[phase] ?? "", slot <= checkpoint ? "covered" : phase];
      };
      return [name, ...slots.map(cell), limit(checkpoint), ...(hasWindow ? [limit(`${low} to ${high}`)] : [])];
    };
    this.paint([[[protocol.index], ...slots.map((slot) => [slot]), ...limits.map(limit)], ...status.nodes.map(row)]);
    const phases = [...(prepares ? ["pre-prepared", "prepared"] : ["stored"]), "committed", "executed"];
    write(this.legend, `${phases.map((phase) => `${LETTERS[phase]}: ${phase}`).join(", ")}. The ${limits[0]} covers the grey slots.`
      + (hasWindow ? " A replica accepts only slots between its watermarks." : ""));
  }

  // Shows rows of cells, each a text and a class. Under load they change all the time, and browsers are slow to free
  // elements, so these are reused.
  paint(rows) {
    const shape = rows.map((cells) => cells.length).join();
    if (shape !== this.shape) {
      this.shape = shape;
      const cell = (y, x) => (x && y ? el("td") : el("th", { scope: y ? "row" : "col" }));
      this.rows.replaceChildren(...rows.map((cells, y) => el("tr", {}, ...cells.map((_, x) => cell(y, x)))));
    }
    rows.forEach((cells, y) => cells.forEach(([text, kind = ""], x) => {
      const cell = this.rows.children[y].children[x];
      write(cell, text);
      if (cell.className !== kind) cell.className = kind;
    }));
  }
}

// `prepared` is null if the protocol has no such phase.
function phaseOf(node, slot, prepared) {
  if (slot <= node.applied) return "executed";
  if (slot <= node.committed) return "committed";
  if (slot > node.last) return "";
  if (!prepared) return "stored";
  return prepared.has(`n${node.id} ${slot}`) ? "prepared" : "pre-prepared";
}

// Which replicas have prepared which slots, as their messages show.
function preparedOf(timeline, first) {
  const sent = timeline.events.filter((event) => event.kind === "send" && timeline.kindOf(event).shows_prepared && event.slots?.[0] >= first);
  return new Set(sent.map((event) => `${event.place} ${event.slots[0]}`));
}
