// The ends of all logs side by side, as in Figures 6 to 8 of the Raft paper; with PBFT, each slot with its votes.

import { el, nodesText, render } from "./dom.js";

// The width of a column and of the row headings, in units of the font size.
const [SLOT_REM, HEADING_REM] = [6.9, 7.5];
// If the slots change with each scene, nobody can read them. The table then stands still for this long.
const READING_MS = 6000;
const EPOCH_COLOURS = 6;

export class Logs {
  constructor(table, note) {
    Object.assign(this, { table, note, known: new Map(), last: 0, painted: -Infinity });
  }

  // Lets the next scene be drawn in any case.
  hurry() {
    this.painted = -Infinity;
  }

  update(scene, words, mayLag) {
    // A node that is down still has the log that it had.
    const rows = scene.nodes.map((node) => ({ id: node.id, isOld: true, slots: [], committed: 0, last: 0, ...this.known.get(node.id), ...(node.status && (node.log || !this.known.get(node.id)?.slots.length) && rowOf(node)) }));
    this.known = new Map(rows.map((row) => [row.id, { ...row, isOld: true }]));
    // Liars may claim any position, and fewer than a third of the nodes are liars.
    const last = rows.map((row) => row.last).sort((a, b) => b - a)[words.attacks.length ? Math.floor((rows.length - 1) / 3) : 0] ?? 0;
    const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
    const count = Math.max(3, Math.floor((this.table.parentElement.clientWidth / rem - HEADING_REM) / SLOT_REM));
    const isRacing = mayLag || last - this.last > count;
    this.last = last;
    if (isRacing && performance.now() - this.painted < READING_MS) return;
    this.painted = performance.now();

    const honest = rows.filter(({ id }) => !scene.nodes.find((node) => node.id === id).attack);
    for (const row of honest) row.doomed = doomedFrom(row, honest, rows.find(({ id }) => id === scene.leader)) ?? stillDoomed(row);
    for (const row of rows) this.known.get(row.id).wasDoomed = row.doomed;
    const split = splitOf(honest);
    // The last column stays free for the next index, unless the place where logs part would not be visible.
    const first = Math.max(1, Math.min(last - count + 2, split?.index ?? Infinity, ...rows.map((row) => (row.doomed?.index ?? Infinity) - 1)));
    const indices = Array.from({ length: count }, (_, n) => first + n);
    const next = scene.nodes.find(({ id }) => id === scene.leader)?.log?.next ?? {};
    const voters = scene.nodes.filter((node) => node.member_role !== "learner").map(({ id }) => id);
    render(this.table, [rows, indices, next, scene.leader, split], () => [
      el("thead", {}, el("tr", {}, el("th", { scope: "col" }, words.index), indices.map((index) => el("th", { scope: "col" }, index)))),
      el("tbody", {}, rows.map((row) => el("tr", { class: row.isOld ? "old" : null, "data-log": row.id },
        el("th", { scope: "row", class: row.id === scene.leader ? "leads" : null }, `node ${row.id}`,
          el("small", {}, row.isOld ? (row.last ? "as last seen" : "not running") : row.last && row.last < first ? `ends at ${row.last}` : `committed ${row.committed}`)),
        indices.map((index) => el("td", { class: index === row.committed ? "commit-index" : null },
          drawSlot(row, index, voters, words, split), next[row.id] === index && el("span", { class: "next" }, "▲ next index")))))),
    ]);
    const [losses, hasVotes] = [rows.filter((row) => row.doomed), words.attacks.length > 0];
    const warning = split ? `${nodesText(split.ids)} have committed different commands at ${words.index} ${split.index}` : losses.length > 0 && lossText(losses, words);
    const marks = !hasVotes ? "bar: commit index" : voters.length > 5 ? "P, C: its votes so far" : "dots: a vote of each node";
    render(this.note, [warning, words.name, marks], () => (warning ? el("strong", {}, warning) : `colour: ${words.epoch} · dashed: not committed · ${marks}`));
  }
}

function rowOf({ status, log }) {
  const slots = log?.slots ?? [];
  const { committed, snapshot, details: { stable_checkpoint: stable } } = status;
  return { isOld: false, slots, committed, last: Math.max(status.last, slots.at(-1)?.index ?? 0), covered: stable ?? snapshot, cover: stable == null ? "snapshot" : "checkpoint" };
}

// Where a log parts from the one that will last: its first uncommitted slot for which another node has committed
// something else, which is certain, or for which the leader has something else.
function doomedFrom(row, honest, leader) {
  for (const slot of row.slots.filter(({ index }) => index > row.committed)) {
    const committed = honest.map((other) => slot.index <= other.committed && rivalOf(slot, other)).find(Boolean);
    const rival = committed ?? (!slot.digest && rivalOf(slot, leader));
    // Entries that follow a replaced one go with it (Log Matching). Slots with a digest stand alone.
    if (rival) return { index: slot.index, isCertain: Boolean(committed), isAlone: Boolean(slot.digest), epoch: rival.epoch, own: identity(slot) };
  }
  return null;
}

// The others show only the ends of their logs, so the rival of a slot may no longer be seen.
function stillDoomed({ wasDoomed, slots, committed }) {
  const isThere = (slot) => slot.index === wasDoomed.index && identity(slot) === wasDoomed.own;
  return wasDoomed?.isCertain && wasDoomed.index > committed && slots.some(isThere) ? wasDoomed : null;
}

// The first slot at which honest nodes have committed different things, which takes more faults than are tolerated.
function splitOf(honest) {
  for (const row of honest) {
    for (const slot of row.slots.filter(({ index }) => index <= row.committed)) {
      const other = honest.find((one) => slot.index <= one.committed && rivalOf(slot, one));
      if (other) return { index: slot.index, ids: [row.id, other.id] };
    }
  }
  return null;
}

function identity({ digest, epoch }) {
  return digest ?? epoch;
}

function rivalOf(slot, row) {
  return row?.slots.find((other) => other.index === slot.index && identity(other) !== identity(slot));
}

function lossText(losses, words) {
  const { doomed: { index, isCertain, isAlone, epoch }, last } = losses[0];
  const range = isAlone || last === index ? index : `${index}–${last}`;
  const ids = losses.filter((row) => row.doomed.index === index).map(({ id }) => id);
  const rival = isAlone ? "another batch" : `an entry of ${words.epoch} ${epoch}`;
  return `${nodesText(ids)} ${isCertain ? "will" : "may"} lose ${words.index} ${range}: ${isCertain ? `${rival} is committed` : `the ${words.leader} has ${rival}`} at ${index}`;
}

function drawSlot(row, index, voters, words, split) {
  const slot = row.slots.find((one) => one.index === index);
  if (!slot && index > row.last) return null;
  const isCommitted = index <= row.committed;
  if (!slot) return el("div", { class: `slot unknown ${isCommitted ? "committed" : ""}` }, index <= row.covered ? `in ${row.cover}` : isCommitted ? "committed" : "stored");
  const isDoomed = row.doomed != null && (row.doomed.isAlone ? index === row.doomed.index : index >= row.doomed.index);
  const text = `${slot.text || "not in memory"}${slot.commands > 1 ? ` +${slot.commands - 1}` : ""}`;
  const danger = split?.index === index && split.ids.includes(row.id) ? "conflict" : isDoomed ? (row.doomed.isCertain ? "doomed" : "at risk") : null;
  const state = [isCommitted ? "committed" : "not committed", danger, slot.is_unsynced && "not on disk yet"].filter(Boolean).join(", ");
  const title = [`${words.index} ${index}: ${text}`, slot.epoch && `${words.epoch} ${slot.epoch}`, state, slot.digest && `digest ${slot.digest}`,
    ...slot.votes.map(([name, ids]) => `${name}: ${ids.join(", ") || "none"}`)].filter(Boolean).join("\n");
  const colour = (parseInt(slot.epoch?.split(".").at(-1), 10) || 0) % EPOCH_COLOURS;
  const votes = slot.votes.map(([name, ids]) => el("span", { class: "votes" }, name[0],
    voters.length > 5 ? `${ids.length}` : voters.map((id) => el("i", { class: ids.includes(id) ? "cast" : null }))));
  return el("div", { class: `slot epoch-${colour} ${isCommitted ? "committed" : ""} ${danger?.replace(" ", "-") ?? ""} ${slot.is_unsynced ? "unsynced" : ""}`, title },
    el("span", { class: "meta" }, slot.epoch && el("b", {}, votes.length || voters.length > 5 ? `${words.epoch[0]}${slot.epoch}` : `${words.epoch} ${slot.epoch}`), votes,
      !votes.length && (danger || slot.is_unsynced) && el("em", {}, { doomed: "✕ lost", "at risk": "at risk", conflict: "≠" }[danger] ?? "no sync")),
    el("span", { class: "command" }, text.replace(/^put /, "")));
}
