// Tells a laid-out episode in sentences, one for each step. The nodes' own reports supply the words.

import { duration, grouped, nodesText } from "./dom.js";
import { CLIENT, isFault } from "./timeline.js";

// What sums an episode up best, from the least to the most.
const WEIGHTS = ["plain", "fault", "quorum", "slow", "lost", "refusal", "leader", "conviction", "false-vote", "conflict"];

// Returns the steps in order. Each has a `text`, a `kind` from `WEIGHTS`, a position `at`, and its arrows and marks as
// `parts`.
export function tell({ columns, arrows, marks }, { words, contents }) {
  const steps = [...markSteps(marks, columns), ...columns.flatMap((column, at) => roundSteps(column, at + 0.5, words, contents)), ...refusalSteps(arrows)];
  // If there is a false proposal, that is the lie, and votes that match it only cover it up.
  const hasConflict = steps.some(({ kind }) => kind === "conflict");
  return steps.filter(({ kind }) => !hasConflict || kind !== "false-vote").sort((a, b) => a.at - b.at);
}

// The step that says most about the episode. Of equal ones, the first lie and the last outcome.
export function summaryOf(steps) {
  const most = Math.max(...steps.map(({ kind }) => WEIGHTS.indexOf(kind)));
  const best = steps.filter(({ kind }) => kind === WEIGHTS[most]);
  return ["quorum", "leader"].includes(WEIGHTS[most]) ? best.at(-1) : best[0];
}

export function isVictory({ quorum, text }) {
  return quorum?.phase === "election" && text.includes(" becomes ");
}

function markSteps(marks, columns) {
  // The sentence about an election's quorum already names the role that follows from it.
  const repeats = ({ event }) => event.role && marks.some(({ event: other }) => other.quorum?.phase === "election" && other.lane === event.lane
    && other.at_us <= event.at_us && event.at_us - other.at_us < 5e3);
  const alike = ({ event, at }) => {
    if (event.text.startsWith("is cut off")) return "is cut off";
    if (event.accused != null) return `convicts ${event.accused}`;
    if (event.quorum && event.slots) return `${general(event.text).replace(/\d+$/, "")} ${at}`;
    return `${general(event.text)} ${isFault(event) || columns.slice(0, at).findLastIndex((column) => column.silence)}`;
  };
  return [...grouped(marks.filter((mark) => !repeats(mark)), alike).values()].map((parts) => {
    // Each side of a partition reports the other, and the smaller side names more nodes.
    const isPartition = parts[0].event.text.startsWith("is cut off");
    const { event } = parts.reduce((a, b) => (isPartition && b.event.text.length > a.event.text.length || b.event.slots?.[1] > a.event.slots?.[1] ? b : a));
    const lanes = parts.filter((part) => general(part.event.text) === general(event.text)).map((part) => part.event.lane);
    const kind = event.accused != null ? "conviction" : isVictory(event) ? "leader" : event.quorum ? "quorum" : isFault(event) ? "fault" : "plain";
    return { text: sentence(event, [...new Set(lanes)]), kind, at: parts[0].at, parts };
  });
}

// A report without what differs between the nodes that make it.
function general(text) {
  return text.replace(/ \((proof )?from [^)]*\)/, "");
}

function sentence({ text, accused, place }, lanes) {
  if (lanes[0] == null) return text.replace(/^[✗✓] /, "");
  if (lanes[0] === CLIENT) return `${place} ${text}`;
  if (accused != null) return general(text);
  const hasSubject = /^(its?|the|no|a) /.test(text);
  if (lanes.length === 1) return `${nodesText(lanes)}${hasSubject ? ":" : ""} ${text}`;
  return `${nodesText(lanes)}: ${hasSubject ? "" : "each "}${general(text)}`;
}

function laneText(lanes) {
  return lanes[0] === CLIENT ? "the client" : nodesText(lanes);
}

function roundSteps({ arrows, title, phase }, at, words, contents) {
  return [...grouped(arrows, ({ arrow }) => arrow.from)].flatMap(([from, parts]) => {
    const { sent, received, to, key } = parts[0].arrow;
    const step = (kind, text, own = parts) => ({ text, kind, at, parts: own });
    const receivers = (some) => laneText(some.map(({ arrow }) => arrow.to));
    const about = (some) => {
      const indices = some.flatMap(({ arrow }) => arrow.slots ?? []).filter(Boolean);
      return indices.length ? ` for ${words.index} ${[...new Set([Math.min(...indices), Math.max(...indices)])].join("–")}` : "";
    };
    const lies = [...grouped(parts.filter(({ conflicts }) => conflicts), ({ arrow }) => `${arrow.slots}`).values()][0] ?? [];
    const versions = [...grouped(lies, ({ arrow }) => arrow.digest)];
    const [lost, slow] = [parts.filter(({ arrow }) => arrow.lost), parts.filter(({ isSlow }) => isSlow)];
    const steps = [];
    if (key == null && from === CLIENT) steps.push(step("plain", `a client asks node ${to}: ${sent.text.replace(/^[^:]*: /, "")}`));
    else if (key == null) steps.push(step("plain", `node ${from} ${title === "error" ? "rejects the request" : "answers the client"}`));
    else if (from === CLIENT) steps.push(step("plain", `a client sends its ${title} to ${receivers(parts)}`));
    else if (to === CLIENT && parts[0] === arrows[0]) steps.push(step("plain", `the client gets a ${title} from ${nodesText(arrows.map(({ arrow }) => arrow.from))}`, arrows));
    else if (versions.length > 1) {
      const content = (digest) => (contents.has(digest) ? `“${contents.get(digest)}”` : `digest ${digest.slice(0, 4)}`);
      const sides = versions.map(([digest, some]) => `${content(digest)} to ${receivers(some)}`).join(", but ");
      steps.push(step(phase === "order" ? "conflict" : "false-vote", `node ${from} lies: its ${title}${about(lies)} says ${sides}`));
    } else if (phase === "order") {
      const fate = lost.length === parts.length ? ", but none arrives" : lost.length ? `; it is lost on the way to ${receivers(lost)}` : "";
      steps.push(step(lost.length === parts.length ? "lost" : "plain", `node ${from} sends ${title}${about(parts)} to ${receivers(parts)}${fate}`));
    }
    if (slow.length && received) {
      const took = duration(Math.max(...slow.map((part) => part.to_us - part.from_us)));
      steps.push(step("slow", `${title} from ${laneText([from])} takes ${took} to reach ${receivers(slow)}`, slow));
    }
    return steps;
  });
}

function refusalSteps(arrows) {
  const refused = grouped(arrows.filter(({ arrow }) => arrow.refused), ({ arrow }) => `${arrow.from} ${arrow.title} ${arrow.refused}`);
  return [...refused.values()].map((parts) => {
    const [{ arrow, end }, lanes] = [parts[0], [...new Set(parts.map((part) => part.arrow.to))]];
    const text = `${nodesText(lanes)} ${lanes.length > 1 ? "refuse" : "refuses"} a ${arrow.title} from ${laneText([arrow.from])}: ${arrow.refused}`;
    return { text, kind: "refusal", at: end, parts };
  });
}
