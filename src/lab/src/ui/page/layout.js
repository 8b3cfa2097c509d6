// Lays events out in causal order, as the papers draw them: one column for each round of messages, however long.
//
// A round is the messages of one kind and epoch that are sent at about the same time. A message joins the first such
// column that does not put it before one of its causes. Positions are the boundaries between columns, from 0.

import { groupsOf, required } from "./dom.js";
import { CLIENT, covers, isFault } from "./timeline.js";

/** The shortest silence that gets a narrow column of its own. */
const MIN_SILENCE_US = 100_000;
/** Nothing joins a round that has begun longer ago than this. */
const MAX_ROUND_US = 70_000;
/** A message that takes this long ends where it arrives, and not at the end of its column. */
const SLOW_MESSAGE_US = 150_000;
/** The limit for a slow message on a link with a fault. On other links, a busy machine may cause such a delay. */
const SLOW_ON_FAULTY_LINK_US = 10_000;
/** A role that begins within this time after an election's quorum is drawn at that quorum. */
const ROLE_AT_QUORUM_US = 1000;
/**
 * The phases that build on each other. A vote of a later phase may arrive early, but causes no earlier phase.
 * @type {Partial<Record<Phase, number>>}
 */
const RANKS = { order: 1, accept: 2, commit: 3 };

/**
 * What a lane has seen so far.
 * @typedef {object} LaneHistory
 * @property {Map<string, { rank?: number, at: number }>} reach How far each kind of its messages reaches.
 * @property {Map<Lane, PlacedArrow>} questions The last election message from each peer.
 * @property {Mark | null} quorum The lane's last quorum in an election.
 * @property {number} calledAt The position of the last request of a client.
 * @property {Mark[]} decisions The lane's decisions since it last sent a message.
 */

/**
 * Lays out a view. The lies of its liars, and all proposals for its culprit slot, are marked as conflicts.
 * @param {DiagramView} view
 * @returns {Layout}
 */
export function layOut({ events, liars, culprit }) {
  let previous_us = events[0]?.at_us ?? 0;
  const builder = new LayoutBuilder(previous_us);
  for (const event of events) {
    const silence_us = event.at_us - previous_us;
    previous_us = event.at_us;
    if (silence_us >= MIN_SILENCE_US) builder.addSilence(silence_us);
    if (event.arrow) builder.addEnd(event.arrow, event);
    else builder.addMark(event);
  }
  const arrows = [...builder.arrows.values()];
  markLies(arrows, liars);
  if (culprit != null) markProposals(arrows, culprit);
  return { columns: builder.columns, marks: builder.marks, arrows };
}

/**
 * A key that is equal for messages about the same slots in the same epoch.
 * @param {Arrow} arrow
 */
export function slotKey({ epoch, slots }) {
  return `${epoch} ${slots}`;
}

/**
 * How long a message that has arrived was on its way, in microseconds.
 * @param {PlacedArrow} placed
 */
export function travelTime({ from_us, to_us }) {
  return required(to_us) - from_us;
}

class LayoutBuilder {
  /** @type {Column[]} */
  columns = [];
  /** @type {Mark[]} */
  marks = [];
  /** @type {Map<Arrow, PlacedArrow>} */
  arrows = new Map();
  /** Nothing joins a column before this position. */
  #barrier = 0;
  /** @type {Map<Lane, LaneHistory>} */
  #histories = new Map();
  /**
   * The first sender of each proposal, by `slotKey`.
   * @type {Map<string, Lane>}
   */
  #proposers = new Map();

  /** @param {number} began_us */
  constructor(began_us) {
    this.began_us = began_us;
  }

  /** @param {Lane} lane */
  #historyOf(lane) {
    let history = this.#histories.get(lane);
    if (!history) {
      history = { reach: new Map(), questions: new Map(), quorum: null, calledAt: 0, decisions: [] };
      this.#histories.set(lane, history);
    }
    return history;
  }

  /**
   * @param {Lane} lane
   * @param {Arrow} arrow
   * @param {number} at
   */
  #extendReach(lane, { title, phase }, at) {
    const { reach } = this.#historyOf(lane);
    const before = reach.get(title)?.at ?? 0;
    reach.set(title, { rank: RANKS[phase], at: Math.max(at, before) });
  }

  /**
   * The first position after all that may have caused something at a lane.
   * @param {Lane} lane
   * @param {number | undefined} rank If given, only lower ranks are causes.
   * @param {string} [ownRound] The title of a round that is no cause.
   */
  #afterCauses(lane, rank, ownRound) {
    let position = this.#barrier;
    for (const [title, seen] of this.#historyOf(lane).reach) {
      const isCause = !rank || (seen.rank != null && seen.rank < rank);
      if (isCause && title !== ownRound) position = Math.max(position, seen.at);
    }
    return position;
  }

  /** @param {number} silence_us */
  addSilence(silence_us) {
    const last = this.columns.at(-1);
    const marksSince = this.marks.filter(({ at }) => at === this.columns.length);
    // The nodes report one fault at slightly different times.
    if (last?.silence_us && marksSince.every(({ event }) => isFault(event) && event.role == null)) {
      last.silence_us += silence_us;
      for (const mark of marksSince) mark.at -= 1;
      return;
    }
    this.columns.push({ title: "", phase: "silence", at_us: Infinity, silence_us, arrows: [] });
    this.#barrier = this.columns.length;
  }

  /**
   * Adds the sending or the arrival of a message.
   * @param {Arrow} arrow
   * @param {TimelineEvent} event
   */
  addEnd(arrow, event) {
    const placed = this.arrows.get(arrow) ?? this.#addArrow(arrow, event.at_us);
    if (event !== arrow.received || arrow.lost) return;
    const limit = arrow.isDelayed ? SLOW_ON_FAULTY_LINK_US : SLOW_MESSAGE_US;
    placed.isSlow = !placed.isStale && travelTime(placed) >= limit;
    if (placed.isSlow) placed.end = Math.max(placed.end, this.columns.length);
    this.#extendReach(arrow.to, arrow, placed.end);

    const receiver = this.#historyOf(arrow.to);
    if (arrow.phase === "election") receiver.questions.set(arrow.from, placed);
    if (arrow.from === CLIENT && arrow.key == null) receiver.calledAt = placed.end;
  }

  /**
   * @param {Arrow} arrow
   * @param {number} at_us
   * @returns {PlacedArrow}
   */
  #addArrow(arrow, at_us) {
    const slot = slotKey(arrow);
    if (arrow.phase === "order" && !this.#proposers.has(slot)) this.#proposers.set(slot, arrow.from);
    const from_us = arrow.sent?.at_us ?? at_us;
    const to_us = arrow.received?.at_us;
    const isStale = this.began_us - from_us >= SLOW_MESSAGE_US;
    const start = this.#columnFor(arrow, at_us, isStale);
    const end = start + 1;
    const placed = { arrow, start, end, from_us, to_us, isStale, isSlow: false, conflicts: false, counts: null };
    this.columns[start].arrows.push(placed);
    this.arrows.set(arrow, placed);
    if (isStale) return placed;

    this.#extendReach(arrow.from, arrow, end);
    // A decision comes before the messages that follow it.
    const sender = this.#historyOf(arrow.from);
    for (const mark of sender.decisions) mark.at = Math.min(mark.at, start);
    sender.decisions = [];
    return placed;
  }

  /**
   * Finds or adds the column of a message, and returns its position.
   * @param {Arrow} arrow
   * @param {number} at_us
   * @param {boolean} isStale
   */
  #columnFor(arrow, at_us, isStale) {
    const title = isStale ? "delayed" : arrow.title;
    const phase = isStale ? "heartbeat" : arrow.phase;
    const earliest = isStale ? this.#barrier : this.#earliestStart(arrow);
    const found = this.columns.findIndex((column, position) => {
      if (column.title !== title || at_us - column.at_us >= MAX_ROUND_US) return false;
      if (this.#continuesGossip(arrow, position)) return true;
      return position >= earliest && (isStale || this.#fits(arrow, column));
    });
    if (found >= 0) return found;
    this.columns.push({ title, phase, at_us, silence_us: 0, arrows: [] });
    return this.columns.length - 1;
  }

  /**
   * Whether a node passes on a request or evidence that it got in a column. All such hops are one round.
   * @param {Arrow} arrow
   * @param {number} position
   */
  #continuesGossip(arrow, position) {
    const isGossip = arrow.key != null && arrow.epoch == null && !arrow.slots;
    if (!isGossip || position < this.#barrier) return false;
    const hasReachedSender = this.columns[position].arrows.some((hop) => hop.arrow.to === arrow.from);
    const isOrderedSince = this.columns.slice(position).some(({ phase }) => phase === "order");
    return hasReachedSender && !isOrderedSince;
  }

  /** @param {Arrow} arrow */
  #earliestStart({ from, to, title, phase }) {
    if (phase !== "election") return this.#afterCauses(from, RANKS[phase], title);
    // Candidates do not cause each other's campaigns. But an answer follows its question, and the next round a quorum.
    const { questions, quorum } = this.#historyOf(from);
    const question = questions.get(to);
    const afterQuestion = question && question.arrow.title !== title ? question.end : 0;
    const afterQuorum = quorum && this.columns[quorum.at - 1]?.title !== title ? quorum.at : 0;
    return Math.max(this.#barrier, afterQuestion, afterQuorum);
  }

  /**
   * @param {Arrow} arrow
   * @param {Column} column
   */
  #fits(arrow, column) {
    const others = column.arrows.map((placed) => placed.arrow);
    if (others.some((other) => collide(arrow, other))) return false;
    if (arrow.phase === "order") {
      const areRelayed = this.#isRelayed(arrow) && this.#isRelayed(others[0]);
      if (others[0].from !== arrow.from && !areRelayed) return false;
      // A proposal begins new rounds, unless nothing has happened since the last one.
      const isNewProposal = !others.some((other) => haveSameSlots(arrow, other));
      if (isNewProposal && column !== this.columns.at(-1)) return false;
    }
    // A node that declines names its own epoch.
    return arrow.declines || others.every((other) => other.declines || other.epoch === arrow.epoch);
  }

  /** @param {Arrow} proposal */
  #isRelayed(proposal) {
    return proposal.digest != null && this.#proposers.get(slotKey(proposal)) !== proposal.from;
  }

  /** @param {TimelineEvent} event */
  addMark(event) {
    const { lane, quorum } = event;
    if (isFault(event) || lane == null) {
      this.#barrier = this.columns.length;
      this.marks.push({ event, at: this.#barrier });
      return;
    }
    /** @type {Mark} */
    const mark = { event, at: this.#decisionPosition(event, lane) };
    this.marks.push(mark);
    const history = this.#historyOf(lane);
    if (quorum?.phase === "election") history.quorum = mark;
    if (quorum) mark.votes = countVotes(this.columns.slice(0, mark.at), lane, quorum);
    else history.decisions.push(mark);
  }

  /**
   * @param {TimelineEvent} event
   * @param {Lane} lane
   */
  #decisionPosition({ at_us, role, cause, quorum }, lane) {
    const { quorum: election, calledAt } = this.#historyOf(lane);
    if (role && election && at_us - election.event.at_us < ROLE_AT_QUORUM_US) return election.at;

    const trigger = cause && this.arrows.get(cause);
    let position = Math.max(this.#barrier, calledAt, trigger?.end ?? 0);
    if (!trigger || quorum?.phase !== "election") {
      // A quorum comes after the votes of its own phase, and before the next phase.
      const voteRank = quorum && RANKS[quorum.phase];
      const nextRank = voteRank ? voteRank + 1 : undefined;
      position = Math.max(position, this.#afterCauses(lane, nextRank));
    }
    // A node that decides much later than the others must not seem to be among them.
    const next = this.columns.at(position);
    const isLate = next && at_us - next.at_us >= MAX_ROUND_US;
    return isLate ? this.columns.length : position;
  }
}

/**
 * @param {Arrow} arrow
 * @param {Arrow} other
 */
function haveSameSlots(arrow, other) {
  return String(arrow.slots) === String(other.slots);
}

/**
 * Whether two messages need columns of their own. Votes for several slots may share a line.
 * @param {Arrow} arrow
 * @param {Arrow} other
 */
function collide(arrow, other) {
  if (arrow.from !== other.from || arrow.to !== other.to) return false;
  if (!RANKS[arrow.phase]) return true;
  return haveSameSlots(arrow, other) && arrow.digest === other.digest;
}

/**
 * Marks which votes make up a quorum and which came too late. Returns the votes that count.
 * @param {Column[]} columns
 * @param {Lane} lane
 * @param {EventQuorum} quorum
 */
function countVotes(columns, lane, quorum) {
  /** @param {PlacedArrow} placed */
  const isVote = ({ arrow }) => arrow.to === lane && arrow.phase === quorum.phase && !arrow.lost;
  const round = columns.findLast((column) => column.arrows.some(isVote));
  const votes = round?.arrows.filter(isVote) ?? [];
  for (const vote of votes) {
    const voter = parseInt(vote.arrow.from, 10);
    vote.counts ||= !vote.arrow.declines && quorum.voters.includes(voter);
  }
  return votes.filter(({ counts }) => counts);
}

/**
 * Marks where a liar names different digests for one slot, or votes for a digest that nobody has proposed. An honest
 * node may seem to do so, because it passes on the messages of others.
 * @param {PlacedArrow[]} arrows
 * @param {DiagramView["liars"]} liars
 */
function markLies(arrows, liars) {
  const withDigest = arrows.filter(({ arrow }) => arrow.digest);
  for (const slot of groupsOf(withDigest, ({ arrow }) => slotKey(arrow))) {
    const proposed = slot.filter(({ arrow }) => arrow.phase === "order").map(({ arrow }) => arrow.digest);
    const fromLiars = slot.filter(({ arrow }) => liars.has(arrow.from));
    for (const round of groupsOf(fromLiars, ({ arrow }) => `${arrow.from} ${arrow.title}`)) {
      const { phase, digest } = round[0].arrow;
      const equivocates = round.some(({ arrow }) => arrow.digest !== digest);
      const isVote = phase === "accept" || phase === "commit";
      const isFalseVote = isVote && proposed.length > 0 && !proposed.includes(digest);
      for (const placed of round) placed.conflicts = equivocates || isFalseVote;
    }
  }
}

/**
 * @param {PlacedArrow[]} arrows
 * @param {number} index
 */
function markProposals(arrows, index) {
  for (const placed of arrows) {
    if (placed.arrow.phase === "order" && covers(placed.arrow.slots, index)) placed.conflicts = true;
  }
}
