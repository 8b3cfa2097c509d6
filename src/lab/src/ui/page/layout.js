// Lays events out in causal order, as the papers draw them: one column for each round of messages, however long it took.
//
// A round is all messages of one kind and epoch, and each proposal begins new rounds. A message joins the first such
// column that does not put it before one of its causes. Positions are the boundaries between columns, from 0.

import { grouped } from "./dom.js";
import { isFault } from "./timeline.js";

// Silence for this long becomes a narrow column of its own, in microseconds.
const IDLE_US = 1e5;
// A message that takes this long ends where it arrives, and not at the end of its column. A busy machine delays
// messages, too, so the limit is lower on a link with a fault.
const [SLOW_US, DELAYED_US] = [15e4, 1e4];
// The phases that build on each other. A vote of a later one may arrive early, but is no cause of an earlier one.
const RANKS = { order: 1, accept: 2, commit: 3 };

// Returns `columns`, `arrows` (each an `arrow` of the timeline with its `start` and `end`) and `marks` (each an `event`
// and where it is, `at`). The contradictions of `liars`, and all proposals for the slot `culprit`, are marked as conflicts.
export function layOut(events, liars, culprit = null) {
  const [columns, marks, arrows] = [[], [], new Map()];
  // For each lane: how far each kind of message that it has sent or received reaches.
  const reach = new Map();
  // For each lane: its decisions since it last sent a message.
  const decided = new Map();
  // Nothing joins a column before this one.
  let barrier = 0;
  const note = (lane, title, rank, at) => {
    const seen = reach.get(lane) ?? reach.set(lane, new Map()).get(lane);
    seen.set(title, { rank, at: Math.max(at, seen.get(title)?.at ?? 0) });
  };
  const earliest = (lane, title, rank) => {
    const isCause = ([name, seen]) => name !== title && (!rank || seen.rank < rank);
    return Math.max(barrier, ...[...(reach.get(lane) ?? [])].filter(isCause).map(([, seen]) => seen.at));
  };
  const send = (arrow, at_us) => {
    const { from, to, title, phase } = arrow;
    const isSame = ({ arrow: other }) => other.from === from && other.to === to && (!RANKS[phase] || `${other.slots} ${other.digest}` === `${arrow.slots} ${arrow.digest}`);
    // A node that declines names its own epoch.
    const fits = (column) => column.title === title && !column.arrows.some(isSame)
      && (phase !== "order" || column === columns.at(-1) || column.arrows.some((other) => `${other.arrow.slots}` === `${arrow.slots}`))
      && (arrow.declines || column.arrows.every((other) => other.arrow.declines || other.arrow.epoch === arrow.epoch));
    // Candidates do not cause each other's campaigns.
    const floor = phase === "election" ? barrier : earliest(from, title, RANKS[phase]);
    let start = columns.findIndex((column, n) => n >= floor && fits(column));
    if (start < 0) start = columns.push({ title, phase, arrows: [] }) - 1;
    const placed = { arrow, start, end: start + 1, from_us: arrow.sent?.at_us ?? at_us, to_us: arrow.received?.at_us, isSlow: false, conflicts: false, counts: null };
    columns[start].arrows.push(placed);
    note(from, title, RANKS[phase], start + 1);
    // A decision comes before the messages that it causes.
    for (const mark of decided.get(from) ?? []) if (phase === "election") mark.at = Math.min(mark.at, start);
    decided.delete(from);
    return arrows.set(arrow, placed).get(arrow);
  };

  events.forEach((event, n) => {
    const silence = event.at_us - events[n - 1]?.at_us;
    if (silence >= IDLE_US) {
      const between = marks.filter(({ at }) => at === columns.length);
      // The nodes report one fault at slightly different times.
      if (columns.at(-1)?.silence && between.every((mark) => isFault(mark.event) && mark.event.role == null)) {
        columns.at(-1).silence += silence;
        for (const mark of between) mark.at -= 1;
      } else barrier = columns.push({ silence, arrows: [] });
      decided.clear();
    }
    const { arrow, lane, quorum } = event;
    if (arrow) {
      const placed = arrows.get(arrow) ?? send(arrow, event.at_us);
      if (event !== arrow.received || arrow.lost) return;
      placed.isSlow = event.at_us - placed.from_us >= (arrow.isDelayed ? DELAYED_US : SLOW_US);
      if (placed.isSlow) placed.end = Math.max(placed.end, columns.length);
      note(arrow.to, arrow.title, RANKS[arrow.phase], placed.end);
    } else if (isFault(event) || lane == null) {
      marks.push({ event, at: barrier = columns.length });
    } else {
      // A quorum comes after the votes of its own phase, and before the next phase.
      const rank = RANKS[quorum?.phase] + 0.5 || undefined;
      const at = Math.max(barrier, quorum?.phase === "election" && arrows.get(event.cause)?.end || earliest(lane, null, rank));
      marks.push({ event, at });
      if (quorum) noteVotes(columns.slice(0, at), event);
      else decided.set(lane, [...(decided.get(lane) ?? []), marks.at(-1)]);
    }
  });
  markConflicts([...arrows.values()], liars, culprit);
  return { columns, marks, arrows: [...arrows.values()] };
}

// Tells the votes that a quorum consists of from those that came too late.
function noteVotes(columns, { lane, quorum }) {
  const isVote = ({ arrow }) => arrow.to === lane && arrow.phase === quorum.phase && !arrow.lost;
  const votes = columns.findLast((column) => column.arrows.some(isVote))?.arrows.filter(isVote) ?? [];
  for (const vote of votes) vote.counts ||= !vote.arrow.declines && quorum.voters.includes(parseInt(vote.arrow.from, 10));
}

// A sender contradicts itself if it names different digests for one slot. An honest one may do so, because it passes on
// the messages of others.
function markConflicts(arrows, liars, culprit) {
  const signed = arrows.filter(({ arrow }) => arrow.digest && liars.has(arrow.from));
  for (const round of grouped(signed, ({ arrow }) => `${arrow.from} ${arrow.title} ${arrow.epoch} ${arrow.slots}`).values()) {
    if (new Set(round.map(({ arrow }) => arrow.digest)).size > 1) for (const placed of round) placed.conflicts = true;
  }
  for (const placed of arrows) {
    const { phase, slots } = placed.arrow;
    if (culprit != null && phase === "order" && slots?.[0] <= culprit && culprit <= slots[1]) placed.conflicts = true;
  }
}
