// The text panels: the selected node or event, reasons, evidence.

import { counted, el, fill, hasChanged, write } from "./dom.js";
import { describe } from "./diagram.js";

// Shows the state of the chosen node.
export function showInspector(element, latest, id, words) {
  const node = latest.status.nodes.find((node) => node.id === id);
  if (!node) {
    if (hasChanged(element, null)) fill(element, el("p", { class: "help" }, "Choose a node to see its state and to break it."));
    return;
  }
  const rows = [
    ["address", node.address],
    ["role", node.role && (words[node.role] ?? node.role)],
    ["member", node.standing],
    [words.epochWord, node.epoch == null ? null : words.showEpoch(node)],
    ["last, committed, executed", node.last == null ? null : `${node.last}, ${node.committed}, ${node.applied}`],
    ["snapshot", node.snapshot || null],
    ["revision", node.revision],
    ["disk", node.counters && `${diskOf(latest, node)}, latest fsync ${(node.counters.fsync_last_us / 1000).toFixed(1)} ms`],
    ["clock", clockText(clockLead(latest, node))],
    ...Object.entries(node.details).map(([name, value]) => [name.replaceAll("_", " "), value]),
    ["peers", node.peers.map((peer) => `${peer.id}: ${peer.state}, has ${peer.matched}${peer.active ? "" : ", silent"}`).join("\n") || null],
  ].filter(([, value]) => value != null);
  if (hasChanged(element, [id, rows.map(([name]) => name)])) {
    const row = ([name]) => el("tr", {}, el("th", { scope: "row" }, name), el("td"));
    fill(element, el("h3", {}, `Node ${id}`), el("table", {}, el("tbody", {}, ...rows.map(row))));
  }
  element.querySelectorAll("td").forEach((cell, n) => write(cell, rows[n][1]));
}

// The state of a node's disk in a word: "ok", or its fault.
export function diskOf({ info }, node) {
  const fault = info.nodes.find((known) => known.id === node.id)?.disk ?? "ok";
  if (fault === "ok" && node.disk_full) return "full";
  return typeof fault === "string" ? fault : Object.keys(fault)[0];
}

// By how many whole milliseconds a node's clock is at least ahead of the slowest one; NaN if no message tells.
export function clockLead(latest, node) {
  return Math.floor(latest.clock_leads_us?.[`n${node.id}`] / 1000);
}

function clockText(lead) {
  if (Number.isNaN(lead)) return "not compared yet";
  return lead ? `at least ${lead} ms ahead of the slowest` : "not measurably ahead of any other";
}

// Shows what can be done to the chosen node.
export function showControls(element, { status, info }, id, protocol, act) {
  const [node, known] = [status, info].map(({ nodes }) => nodes.find((one) => one.id === id));
  const basis = [id, node?.state, node?.malicious, known?.disk, status.leader, status.nodes.map((one) => one.id), protocol.name];
  if (hasChanged(element, basis)) show(element, node && known ? controls(status, node, known, protocol, act) : []);
}

function controls(status, node, known, protocol, act) {
  const { id } = node;
  const runs = node.state === "running";
  const ids = [id];
  const button = (text, request, title, enabled = true) =>
    el("button", { type: "button", title, disabled: !enabled, onclick: () => act(request) }, text);
  const disk = typeof known.disk === "string" ? known.disk : Object.keys(known.disk)[0];
  // If the choice has no effect, the old one is shown again.
  const choice = (label, value, options, choose) => el("label", {}, `${label} `,
    el("select", { disabled: !runs, onchange: async (event) => { if (!(await choose(event.target.value))) event.target.value = value; } },
      ...options.map(([name, text]) => el("option", { value: name, selected: name === value }, text))));
  const others = status.nodes.map((one) => one.id).filter((other) => other !== id);
  return [
    // The buttons are the same as long as their element looks the same.
    el("div", { class: "buttons", "data-others": others.join() },
      button("kill", { do: "kill", ids, signal: "kill" }, "SIGKILL", runs || node.state === "paused"),
      node.state === "paused"
        ? button("resume", { do: "resume", ids }, "SIGCONT")
        : button("pause", { do: "pause", ids }, "SIGSTOP", runs),
      button(runs ? "restart" : "start", { do: "restart", ids, rolling: false }, "cluster restart"),
      button("cut off", { do: "partition", groups: [ids, others] }, "Cut all its links", others.length > 0),
      !protocol.chooses_successor ? null
        : button("let it lead", { do: "lead", id }, "The leader hands over", runs && status.leader !== id)),
    el("div", { class: "buttons" },
      choice("disk", disk, [["ok", "works"], ["slow", "slow (500 ms)"], ["stall", "stalls"], ["full", "full"], ["fail", "fails"]],
        (value) => act({ do: "disk", ids, fault: value === "slow" ? { slow: 500 } : value })),
      protocol.attacks.length === 0 ? null
        : choice("lies", node.malicious ?? "", [["", "no"], ...protocol.attacks.map(([name, summary]) => [name, `${name}: ${summary}`])],
          (value) => act({ do: "lie", ids, lie: value && { behaviour: value, aim: null, per_mille: 1000, from_epoch: 0, seed: null } || null }))),
  ];
}

// Shows why the cluster and its nodes are as they are.
export function showReasons(element, status) {
  const items = [
    ...status.warnings,
    ...status.nodes.filter((node) => node.why.length).map((node) => `node ${node.id}: ${node.why.join("; ")}`),
    ...status.suspicions.map((one) => `node ${one.id} is suspected (${one.what}): ${one.why}`),
  ];
  if (status.partition.groups.length) items.unshift(`the network is split: ${status.partition.groups.map((group) => group.join(", ")).join(" | ")}`);
  if (!hasChanged(element, items)) return;
  show(element, items.length ? [el("h3", {}, "What is wrong, and why"), el("ul", {}, ...items.map((text) => el("li", {}, text)))] : []);
}

// The chosen event, and the commands whose path it belongs to.
export function eventDetails(event, follow) {
  if (!event) return [el("p", { class: "help" }, "Choose an arrow or a mark to see what it says. From a command, you can follow its way.")];
  const commands = (event.commands ?? []).slice(0, 6).map((command) =>
    el("button", { type: "button", onclick: () => follow(command) }, `follow ${command}`));
  return [el("p", {}, describe(event)), commands.length ? el("div", { class: "buttons" }, ...commands) : null];
}

// Convictions, with both messages side by side. What differs is marked.
export function convictions(list) {
  return list.flatMap((one) => [
    el("p", {}, el("strong", {}, `node ${one.accused}`), ` signed ${one.charge}; ${counted(one.held_by.length, "node holds", "nodes hold")} the proof`),
    el("div", { class: "contradiction" }, ...one.messages.map((message, n) => {
      const other = new Map(one.messages[n === 0 ? 1 : 0]?.fields ?? []);
      return el("div", {}, el("strong", {}, message.title), el("table", {}, el("tbody", {}, ...message.fields.map(([name, value]) =>
        el("tr", {}, el("th", { scope: "row" }, name),
          el("td", { class: other.size && other.get(name) !== value && name !== "signature" ? "differs" : null }, value))))));
    })),
  ]);
}

export function show(element, children) {
  fill(element, ...children.filter(Boolean));
}
