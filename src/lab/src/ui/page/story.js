// Tells a laid-out episode in sentences, one for each step. The nodes' own reports supply the words.

import { duration, grouped, nodesText } from "./dom.js";
import { CLIENT, ONE_FAULT_US, isFault } from "./timeline.js";

// What sums an episode up best, from the least to the most.
const WEIGHTS = ["plain", "fault", "quorum", "slow", "lost", "refusal", "leader", "conviction", "false-vote", "conflict"];
const CUT_OFF = "is cut off from ";

// Returns the steps in order. Each has a `text`, a `kind` from `WEIGHTS`, a position `at`, and its arrows and marks as
// `parts`.
export function tell({ columns, arrows, marks }, view) {
  const all = [...markSteps(marks, columns), ...columns.flatMap((column, at) => roundSteps(column, at + 0.5, arrows, view)), ...refusalSteps(arrows)];
  // If there is a false proposal, that is the lie, and later votes only cover it up.
  const lie = all.find(({ kind }) => kind === "conflict");
  const steps = all.filter(({ kind, at }) => kind !== "false-vote" || !(lie?.at < at)).sort((a, b) => a.at - b.at);
  const isPlain = ({ kind, parts }) => kind === "plain" && parts[0].arrow;
  return [...grouped(steps, (step) => (isPlain(step) ? step.text : step)).values()]
    .map((same) => (same.length === 1 ? same[0] : { ...same[0], text: `${same[0].text} (${same.length} times)`, parts: same.flatMap(({ parts }) => parts) }));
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
  // Each node reports a fault once, and all at about the same time.
  let fault = { number: 0, at_us: -Infinity, lanes: new Set() };
  const alike = ({ event, at }) => {
    if (isFault(event)) {
      if (event.at_us - fault.at_us > ONE_FAULT_US || fault.lanes.has(event.lane)) fault = { number: fault.number + 1, at_us: event.at_us, lanes: new Set() };
      fault.lanes.add(event.lane);
      return `${event.text.startsWith(CUT_OFF) ? CUT_OFF : event.text} ${fault.number}`;
    }
    if (event.accused != null) return `convicts ${event.accused}`;
    if (event.quorum && event.slots) return `${general(event.text).replace(/\d+$/, "")} ${at}`;
    return `${general(event.text)} ${columns.slice(0, at).findLastIndex((column) => column.silence)}`;
  };
  return [...grouped(marks.filter((mark) => !repeats(mark)), alike).values()].map((parts) => {
    const { event } = parts.reduce((a, b) => (b.event.slots?.[1] > a.event.slots?.[1] ? b : a));
    const lanes = parts.filter((part) => general(part.event.text) === general(event.text)).map((part) => part.event.lane);
    const kind = event.accused != null ? "conviction" : isVictory(event) ? "leader" : event.quorum ? "quorum" : isFault(event) ? "fault"
      : event.text.startsWith("replaced") ? "lost" : "plain";
    return { text: event.text.startsWith(CUT_OFF) ? partitionText(parts) : sentence(event, [...new Set(lanes)]), kind, at: parts[0].at, parts };
  });
}

// Both ends of a cut link report it. The text names each link once, beginning with the nodes that have lost most.
function partitionText(parts) {
  const sides = [...grouped(parts.map(({ event }) => event), ({ text }) => text.slice(CUT_OFF.length))]
    .map(([peers, events]) => [events.map(({ lane }) => lane), peers.split(", ")]).sort(([, a], [, b]) => b.length - a.length);
  const [all, named] = [parts.map(({ event }) => event.lane), new Set()];
  const isClique = sides.length > 2 && sides.every(([lanes, peers]) => lanes.length === 1 && peers.length === all.length - 1 && peers.every((peer) => all.includes(peer)));
  if (isClique) return `${nodesText(all)} are cut off from each other`;
  return sides.flatMap(([lanes, peers]) => {
    const fresh = peers.filter((peer) => lanes.some((lane) => !named.has(`${peer} ${lane}`)));
    for (const lane of lanes) for (const peer of peers) named.add(`${lane} ${peer}`);
    return fresh.length ? [`${nodesText(lanes)} ${lanes.length > 1 ? "are" : "is"} cut off from ${fresh.join(", ")}`] : [];
  }).join("; ");
}

// A report without what differs between the nodes that make it.
function general(text) {
  return text.replace(/ \((proof )?from [^)]*\)/, "");
}

function sentence({ text, accused, place }, lanes) {
  if (lanes[0] == null) return text.replace(/^[✗✓] /, "");
  if (lanes[0] === CLIENT) return `${place} ${text}`;
  if (accused != null) return general(text);
  // What a node finds on its disk is in the tooltip of its mark.
  text = text.replace(/^starts: .*/, "starts");
  const beginsWithVerb = /^(?!its )(\w+(s|ed)|became|took|could)\b/.test(text);
  if (lanes.length === 1) return `${nodesText(lanes)}${beginsWithVerb ? "" : ":"} ${text}`;
  return `${nodesText(lanes)}: ${beginsWithVerb ? "each " : ""}${general(text).replace(/^its /, "each one's ")}`;
}

function laneText(lanes) {
  return lanes[0] === CLIENT ? "the client" : nodesText(lanes);
}

function roundSteps({ arrows, title, phase }, at, all, { words, contents }) {
  const step = (kind, text, parts) => ({ text, kind, at, parts });
  const receivers = (some) => laneText(some.map(({ arrow }) => arrow.to));
  const about = (some) => {
    const indices = some.flatMap(({ arrow }) => arrow.slots ?? []).filter(Boolean);
    return indices.length ? ` for ${words.index} ${[...new Set([Math.min(...indices), Math.max(...indices)])].join("–")}` : "";
  };
  if (arrows.length === 0) return [];
  if (arrows[0].isStale) return [step("plain", `messages that were sent earlier reach ${receivers(arrows)}`, arrows)];
  if (arrows[0].arrow.key == null) return arrows.map((part) => step("plain", callText(part.arrow), [part]));
  const answers = arrows.filter(({ arrow }) => arrow.to === CLIENT);
  const steps = answers.length ? [step("plain", `the client gets a ${title} from ${nodesText(answers.map(({ arrow }) => arrow.from))}`, answers)] : [];

  for (const [from, parts] of grouped(arrows, ({ arrow }) => arrow.from)) {
    const { received, digest, epoch, slots } = parts[0].arrow;
    const lies = [...grouped(parts.filter(({ conflicts, arrow }) => conflicts && arrow.digest), ({ arrow }) => `${arrow.slots}`).values()][0] ?? [];
    const versions = [...grouped(lies, ({ arrow }) => arrow.digest)];
    const [lost, slow] = [parts.filter(({ arrow }) => arrow.lost), parts.filter(({ isSlow }) => isSlow)];
    const proposals = all.filter(({ arrow }) => arrow.phase === "order" && arrow.epoch === epoch && `${arrow.slots}` === `${slots}`);
    if (from === CLIENT) {
      const dispute = /: (disputes .*)/.exec(received?.text)?.[1];
      steps.push(dispute ? step("refusal", `the client ${dispute}, which the others contradict`, parts) : step("plain", `a client sends its ${title} to ${receivers(parts)}`, parts));
    } else if (versions.length > 1) {
      const content = (one) => (contents.has(one) ? `“${contents.get(one)}”` : `digest ${one.slice(0, 4)}`);
      const sides = versions.map(([one, some]) => `${content(one)} to ${receivers(some)}`).join(", but ");
      steps.push(step(phase === "order" ? "conflict" : "false-vote", `node ${from} lies: its ${title}${about(lies)} says ${sides}`, lies));
    } else if (phase !== "order" && versions.length && proposals.length && proposals.every(({ arrow }) => arrow.digest !== versions[0][0])) {
      steps.push(step("false-vote", `node ${from} lies: its ${title}${about(lies)} names a digest that was never proposed`, lies));
    } else if (phase === "order" && digest && proposals[0].arrow.from !== from) {
      const senders = nodesText(arrows.map(({ arrow }) => arrow.from));
      if (parts[0] === arrows[0]) steps.push(step("plain", `the ${title} of node ${proposals[0].arrow.from}${about(arrows)} is passed on by ${senders}`, arrows));
    } else if (phase === "order") {
      const command = parts.every(({ arrow }) => arrow.digest === digest) && contents.get(digest);
      const what = !command ? "" : command === "probe" ? " (the probe with which a new client begins)" : ` (${command})`;
      const fate = lost.length === parts.length ? ", but none arrives" : lost.length ? `; it is lost on the way to ${receivers(lost)}` : slots ? "" : ", to confirm that it still leads";
      steps.push(step(lost.length === parts.length ? "lost" : "plain", `node ${from} sends ${title}${about(parts)}${what} to ${receivers(parts)}${fate}`, parts));
    }
    if (slow.length) {
      const took = duration(Math.max(...slow.map((part) => part.to_us - part.from_us)));
      steps.push(step("slow", `${title} from ${laneText([from])} takes ${took} to reach ${receivers(slow)}`, slow));
    }
  }
  return steps;
}

function callText({ from, to, title, sent }) {
  if (from === CLIENT) return `a client asks node ${to}: ${sent.text.replace(/^[^:]*: /, "")}`;
  if (title === "answer") return `node ${from} answers the client`;
  return `node ${from} gives up on the request${sent.text.includes(" read ") ? "" : "; if it is in a log, it may still be executed"}`;
}

function refusalSteps(arrows) {
  const refused = grouped(arrows.filter(({ arrow }) => arrow.refused), ({ arrow }) => `${arrow.from} ${arrow.title} ${arrow.refused}`);
  return [...refused.values()].map((parts) => {
    const [{ arrow, end }, lanes] = [parts[0], [...new Set(parts.map((part) => part.arrow.to))]];
    const text = `${nodesText(lanes)} ${lanes.length > 1 ? "refuse" : "refuses"} a ${arrow.title} from ${laneText([arrow.from])}: ${arrow.refused}`;
    return { text, kind: "refusal", at: end, parts };
  });
}
