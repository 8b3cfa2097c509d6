// The ends of all logs side by side, as in Figures 6 to 8 of the Raft paper; with PBFT, each slot with its votes.

import { el, nodesText, render } from "./dom.js";

// The width of a column and of the row headings, in units of the font size.
const [SLOT_REM, HEADING_REM] = [6.9, 7.5];
// If all slots are new in each scene, nobody can read them. The table then stands still for this long.
const READING_MS = 2000;
const EPOCH_COLOURS = 6;

export class Logs {
  constructor(table, note) {
    Object.assign(this, { table, note, known: new Map(), last: 0, painted: -Infinity });
  }

  update(scene, words) {
    // A node that is down still has the log that it had.
    const rows = scene.nodes.map((node) => ({ id: node.id, isOld: true, slots: [], committed: 0, last: 0, ...this.known.get(node.id), ...(node.status && (node.log || !this.known.get(node.id)?.slots.length) && rowOf(node)) }));
    this.known = new Map(rows.map((row) => [row.id, { ...row, isOld: true }]));
    const last = Math.max(0, ...rows.map((row) => row.last));
    const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
    const count = Math.max(3, Math.floor((this.table.parentElement.clientWidth / rem - HEADING_REM) / SLOT_REM));
    const isRacing = last - this.last > count;
    this.last = last;
    if (isRacing && performance.now() - this.painted < READING_MS) return;
    this.painted = performance.now();

    const honest = rows.filter(({ id }) => !scene.nodes.find((node) => node.id === id).attack);
    for (const row of rows) row.doomed = doomedFrom(row, honest, rows.find(({ id }) => id === scene.leader));
    // The last column stays free for the next index, unless the place where logs part would not be visible.
    const first = Math.max(1, Math.min(last - count + 2, ...rows.map((row) => (row.doomed?.index ?? Infinity) - 1)));
    const indices = Array.from({ length: count }, (_, n) => first + n);
    const next = scene.nodes.find(({ id }) => id === scene.leader)?.log?.next ?? {};
    const voters = scene.nodes.filter((node) => node.member_role !== "learner").map(({ id }) => id);
    render(this.table, [rows, indices, next, scene.leader], () => [
      el("thead", {}, el("tr", {}, el("th", { scope: "col" }, words.index), indices.map((index) => el("th", { scope: "col" }, index)))),
      el("tbody", {}, rows.map((row) => el("tr", { class: row.isOld ? "old" : null, "data-log": row.id },
        el("th", { scope: "row", class: row.id === scene.leader ? "leads" : null }, `node ${row.id}`,
          el("small", {}, row.isOld ? "as last seen" : `committed ${row.committed}`)),
        indices.map((index) => el("td", { class: index === row.committed ? "commit-index" : null },
          drawSlot(row, index, voters, words), next[row.id] === index && el("span", { class: "next" }, "▲ next index")))))),
    ]);
    const [losses, hasVotes] = [rows.filter((row) => row.doomed), rows.some((row) => row.slots[0]?.votes.length)];
    render(this.note, [losses.map((row) => [row.id, row.doomed, row.last]), hasVotes, words.epoch], () => (losses.length
      ? el("strong", {}, lossText(losses, words))
      : `colour: ${words.epoch} · dashed: not committed · ${hasVotes ? "dots: a vote of each node" : "bar: commit index"}`));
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
  const differs = (slot, other) => other?.slots.find(({ index, digest, epoch }) => index === slot.index && (digest ?? epoch) !== (slot.digest ?? slot.epoch));
  for (const slot of row.slots.filter(({ index }) => index > row.committed)) {
    const committed = honest.map((other) => slot.index <= other.committed && differs(slot, other)).find(Boolean);
    const rival = committed ?? (!slot.digest && differs(slot, leader));
    // Entries that follow a replaced one go with it (Log Matching). Slots with a digest stand alone.
    if (rival) return { index: slot.index, isCertain: Boolean(committed), isAlone: Boolean(slot.digest), epoch: rival.epoch };
  }
  return null;
}

function lossText(losses, words) {
  const { doomed: { index, isCertain, isAlone, epoch }, last } = losses[0];
  const range = isAlone || last === index ? index : `${index}–${last}`;
  const ids = losses.filter((row) => row.doomed.index === index).map(({ id }) => id);
  const rival = isAlone ? "another batch" : `an entry of ${words.epoch} ${epoch}`;
  return `${nodesText(ids)} ${isCertain ? "will" : "may"} lose ${words.index} ${range}: ${isCertain ? `${rival} is committed` : `the ${words.leader} has ${rival}`} at ${index}`;
}

function drawSlot(row, index, voters, words) {
  const slot = row.slots.find((one) => one.index === index);
  if (!slot && index > row.last) return null;
  const isCommitted = index <= row.committed;
  if (!slot) return el("div", { class: `slot unknown ${isCommitted ? "committed" : ""}` }, index <= row.covered ? `in ${row.cover}` : isCommitted ? "committed" : "stored");
  const isDoomed = row.doomed != null && (row.doomed.isAlone ? index === row.doomed.index : index >= row.doomed.index);
  const text = `${slot.text || "on disk"}${slot.commands > 1 ? ` +${slot.commands - 1}` : ""}`;
  const state = isDoomed ? "to be overwritten" : isCommitted ? "committed" : "not committed";
  const title = [`${words.index} ${index}: ${text}`, slot.epoch && `${words.epoch} ${slot.epoch}`, state, slot.digest && `digest ${slot.digest}`,
    ...slot.votes.map(([name, ids]) => `${name}: ${ids.join(", ") || "none"}`)].filter(Boolean).join("\n");
  const colour = (parseInt(slot.epoch?.split(".").at(-1), 10) || 0) % EPOCH_COLOURS;
  const votes = slot.votes.map(([name, ids]) => el("span", { class: "votes" }, name[0],
    voters.length > 7 ? ` ${ids.length}` : voters.map((id) => el("i", { class: ids.includes(id) ? "cast" : null }))));
  return el("div", { class: `slot epoch-${colour} ${isCommitted ? "committed" : ""} ${isDoomed ? "doomed" : ""}`, title },
    el("span", { class: "meta" }, slot.epoch && el("b", {}, votes.length ? `${words.epoch[0]}${slot.epoch}` : `${words.epoch} ${slot.epoch}`), votes, isDoomed && !votes.length && el("em", {}, "✕ lost")),
    el("span", { class: "command" }, text.replace(/^put /, "")));
}
