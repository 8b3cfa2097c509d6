// Lays events out in causal order, as the papers draw them: one column for each round of messages, however long it took.
//
// A round is the messages of one kind and epoch that are sent at about the same time. A message joins the first such
// column that does not put it before one of its causes. Positions are the boundaries between columns, from 0.

import { grouped } from "./dom.js";
import { CLIENT, isFault } from "./timeline.js";

// Silence for this long becomes a narrow column of its own, in microseconds.
const IDLE_US = 1e5;
// Nothing joins a round that has begun longer ago than this.
const ROUND_US = 7e4;
// A message that takes this long ends where it arrives, and not at the end of its column. A busy machine delays
// messages, too, so the limit is lower on a link with a fault.
const [SLOW_US, DELAYED_US] = [15e4, 1e4];
// The phases that build on each other. A vote of a later one may arrive early, but is no cause of an earlier one.
const RANKS = { order: 1, accept: 2, commit: 3 };

// Returns `columns`, `arrows` (each an `arrow` of the timeline with its `start` and `end`) and `marks` (each an `event`
// and where it is, `at`). The lies of `liars`, and all proposals for the slot `culprit`, are marked as conflicts.
export function layOut(events, liars, culprit = null) {
  const layout = new Layout(events[0]?.at_us);
  events.forEach((event, n) => {
    if (event.at_us - events[n - 1]?.at_us >= IDLE_US) layout.addSilence(event.at_us - events[n - 1].at_us);
    if (event.arrow) layout.addEnd(event);
    else layout.addMark(event);
  });
  const arrows = [...layout.arrows.values()];
  markConflicts(arrows, liars, culprit);
  return { columns: layout.columns, marks: layout.marks, arrows };
}

class Layout {
  constructor(began_us) {
    // Nothing joins a column before `barrier`.
    Object.assign(this, { began_us, columns: [], marks: [], arrows: new Map(), barrier: 0, lanes: new Map(), proposers: new Map() });
  }

  // What a lane has seen: how far each kind of message that it has sent or received reaches, the last election message
  // from each peer, its last quorum in an election, its clients' last request, and its decisions since it last sent a message.
  lane(name) {
    return this.lanes.get(name) ?? this.lanes.set(name, { reach: new Map(), asked: new Map(), quorum: null, called: 0, decided: [] }).get(name);
  }

  reach(lane, { title, phase }, at) {
    const { reach } = this.lane(lane);
    reach.set(title, { rank: RANKS[phase], at: Math.max(at, reach.get(title)?.at ?? 0) });
  }

  // The first position after all that may have caused something of this rank at a lane, apart from its own round.
  earliest(lane, title, rank) {
    const causes = [...this.lane(lane).reach].filter(([name, seen]) => name !== title && (!rank || seen.rank < rank));
    return Math.max(this.barrier, ...causes.map(([, seen]) => seen.at));
  }

  addSilence(silence) {
    const { columns } = this;
    const between = this.marks.filter(({ at }) => at === columns.length);
    // The nodes report one fault at slightly different times.
    if (columns.at(-1)?.silence && between.every(({ event }) => isFault(event) && event.role == null)) {
      columns.at(-1).silence += silence;
      for (const mark of between) mark.at -= 1;
    } else this.barrier = columns.push({ silence, arrows: [] });
  }

  addEnd(event) {
    const { arrow } = event;
    const placed = this.arrows.get(arrow) ?? this.addArrow(arrow, event.at_us);
    if (event !== arrow.received || arrow.lost) return;
    placed.isSlow = !placed.isStale && event.at_us - placed.from_us >= (arrow.isDelayed ? DELAYED_US : SLOW_US);
    if (placed.isSlow) placed.end = Math.max(placed.end, this.columns.length);
    this.reach(arrow.to, arrow, placed.end);
    if (arrow.phase === "election") this.lane(arrow.to).asked.set(arrow.from, placed);
    if (arrow.from === CLIENT && arrow.key == null) this.lane(arrow.to).called = placed.end;
  }

  addArrow(arrow, at_us) {
    const { columns } = this;
    const from_us = arrow.sent?.at_us ?? at_us;
    const slot = `${arrow.epoch} ${arrow.slots}`;
    if (arrow.phase === "order" && !this.proposers.has(slot)) this.proposers.set(slot, arrow.from);
    // It was sent before the episode, for example to a node that was paused.
    const isStale = this.began_us - from_us >= SLOW_US;
    const { title, phase } = isStale ? { title: "delayed", phase: "heartbeat" } : arrow;
    // Nodes pass requests and evidence on to each other, which is one round however many hops it takes.
    const isGossip = (column, n) => arrow.key != null && arrow.epoch == null && !arrow.slots && n >= this.barrier
      && column.arrows.some(({ arrow: first }) => first.to === arrow.from) && !columns.slice(n).some((later) => later.phase === "order");
    const floor = isStale ? this.barrier : this.floorOf(arrow);
    const joins = (column, n) => isGossip(column, n) || n >= floor && (isStale || this.fits(arrow, column));
    let start = columns.findIndex((column, n) => column.title === title && at_us - column.at_us < ROUND_US && joins(column, n));
    if (start < 0) start = columns.push({ title, phase, at_us, arrows: [] }) - 1;
    const placed = { arrow, start, end: start + 1, from_us, to_us: arrow.received?.at_us, isStale, isSlow: false, conflicts: false, counts: null };
    columns[start].arrows.push(placed);
    this.arrows.set(arrow, placed);
    if (isStale) return placed;
    this.reach(arrow.from, arrow, start + 1);
    // A decision comes before the messages that follow it.
    for (const mark of this.lane(arrow.from).decided.splice(0)) mark.at = Math.min(mark.at, start);
    return placed;
  }

  floorOf({ from, to, title, phase }) {
    if (phase !== "election") return this.earliest(from, title, RANKS[phase]);
    // Candidates do not cause each other's campaigns. But an answer follows its question, and the next round a quorum.
    const { asked, quorum } = this.lane(from);
    const question = asked.get(to);
    const isLastRound = quorum && this.columns[quorum.at - 1]?.title === title;
    return Math.max(this.barrier, question?.arrow.title === title ? 0 : question?.end ?? 0, isLastRound ? 0 : quorum?.at ?? 0);
  }

  fits(arrow, column) {
    const others = column.arrows.map((placed) => placed.arrow);
    const isAbout = (other) => `${other.slots}` === `${arrow.slots}`;
    // Votes for several slots share a line.
    if (others.some((other) => other.from === arrow.from && other.to === arrow.to && (!RANKS[arrow.phase] || isAbout(other) && other.digest === arrow.digest))) return false;
    // A proposal begins new rounds, unless nothing has happened since the last one.
    const isRelayed = (one) => one.digest != null && this.proposers.get(`${one.epoch} ${one.slots}`) !== one.from;
    if (arrow.phase === "order" && (others[0].from !== arrow.from && !(isRelayed(arrow) && isRelayed(others[0])) || column !== this.columns.at(-1) && !others.some(isAbout))) return false;
    // A node that declines names its own epoch.
    return arrow.declines || others.every((other) => other.declines || other.epoch === arrow.epoch);
  }

  addMark(event) {
    const { columns, marks } = this;
    const { lane, quorum } = event;
    if (isFault(event) || lane == null) return void marks.push({ event, at: this.barrier = columns.length });
    const seen = this.lane(lane);
    const cause = this.arrows.get(event.cause)?.end ?? 0;
    // A quorum comes after the votes of its own phase, and before the next phase.
    let at = Math.max(this.barrier, cause, seen.called, quorum?.phase === "election" && cause ? 0 : this.earliest(lane, null, RANKS[quorum?.phase] + 0.5));
    // The role that a quorum confers begins where that is complete.
    if (event.role && event.at_us - seen.quorum?.event.at_us < 1e3) at = seen.quorum.at;
    // A node that decides much later than the others does not seem to be among them.
    else if (event.at_us - columns[at]?.at_us >= ROUND_US) at = columns.length;
    marks.push({ event, at });
    if (quorum?.phase === "election") seen.quorum = marks.at(-1);
    if (quorum) marks.at(-1).votes = noteVotes(columns.slice(0, at), event);
    else seen.decided.push(marks.at(-1));
  }
}

// Tells the votes that a quorum consists of from those that came too late, and returns them.
function noteVotes(columns, { lane, quorum }) {
  const isVote = ({ arrow }) => arrow.to === lane && arrow.phase === quorum.phase && !arrow.lost;
  const votes = columns.findLast((column) => column.arrows.some(isVote))?.arrows.filter(isVote) ?? [];
  for (const vote of votes) vote.counts ||= !vote.arrow.declines && quorum.voters.includes(parseInt(vote.arrow.from, 10));
  return votes.filter(({ counts }) => counts);
}

// A liar contradicts itself if it names different digests for one slot, and the proposal if it votes for a digest that
// nobody has proposed. An honest node may seem to do so, because it passes on the messages of others.
function markConflicts(arrows, liars, culprit) {
  for (const slot of grouped(arrows.filter(({ arrow }) => arrow.digest), ({ arrow }) => `${arrow.epoch} ${arrow.slots}`).values()) {
    const proposed = slot.filter(({ arrow }) => arrow.phase === "order").map(({ arrow }) => arrow.digest);
    for (const round of grouped(slot.filter(({ arrow }) => liars.has(arrow.from)), ({ arrow }) => `${arrow.from} ${arrow.title}`).values()) {
      const digests = new Set(round.map(({ arrow }) => arrow.digest));
      const isFalse = digests.size > 1 || proposed.length > 0 && RANKS[round[0].arrow.phase] > 1 && !proposed.includes(round[0].arrow.digest);
      for (const placed of round) placed.conflicts = isFalse;
    }
  }
  for (const placed of arrows) {
    const { phase, slots } = placed.arrow;
    if (culprit != null && phase === "order" && slots?.[0] <= culprit && culprit <= slots[1]) placed.conflicts = true;
  }
}
