// Evidence: for each charge, the two signed messages side by side, with only their contradiction highlighted.

import { counted, el, grouped, nodesText } from "./dom.js";

// `charges` are what `scene::Charge` in the sources describes. The timeline tells who has received which message.
export function drawEvidence(charges, timeline) {
  if (charges.length === 0) {
    return el("p", { class: "help" }, "No node is convicted. A replica that signs two messages that contradict each other has given everyone proof that it lied. The proof appears here.");
  }
  // A replica that keeps lying does the same for slot after slot.
  const alike = grouped(charges, ({ accused, charge }) => `${accused} ${charge.replace(/[\d.]+/g, "")}`);
  // Two messages of one kind are the plainest proof, and the earlier their phase, the closer they are to the cause.
  const titles = [...timeline.kinds.values()].map(({ title }) => title);
  const plainness = ([{ messages: [[one], [other] = []] }]) => (one === other ? titles.indexOf(one) : titles.length);
  const sorted = [...alike.values()].sort((a, b) => plainness(a) - plainness(b));
  return sorted.map(([{ accused, charge, held_by, messages }, ...more], position) => {
    const fields = messages.map(([, list]) => new Map(list));
    const names = [...new Set(fields.flatMap((own) => [...own.keys()]))];
    const values = (name) => fields.map((own) => own.get(name));
    // Messages of one kind contradict each other where they differ. Otherwise, a digest is missing from a list, or differs.
    const differs = (name) => name !== "signature" && new Set(values(name)).size > 1
      && (values("digest").every(Boolean) ? name === "digest" : messages[0][0] === messages.at(-1)[0] || name !== "stable" && values(name).includes(undefined) && name !== "sequence");
    const receivers = messages.map(([title], n) => receiversOf(timeline, accused, title, fields[n]));
    const contents = values("digest").every(Boolean) ? values("digest").map((digest) => timeline.contents.get(digest.slice(0, 8))) : [];
    const row = (name, values, marked) => el("tr", { class: marked ? "differs" : null }, el("th", { scope: "row" }, name),
      values.map((value) => el("td", { title: value }, marked && value ? el("mark", {}, abridged(value)) : abridged(value))));
    const isFirst = sorted.findIndex(([other]) => other.accused === accused) === position;
    return el("details", { class: "charge", open: isFirst },
      el("summary", {}, isFirst && el("b", {}, `Node ${accused} lied. `), `It ${isFirst ? "" : "also "}signed ${charge}.`),
      el("table", {}, el("thead", {}, el("tr", {}, el("td"), messages.map(([title]) => el("th", { scope: "col" }, title)))),
        el("tbody", {}, names.map((name) => row(name, fields.map((own) => own.get(name) ?? ""), differs(name))),
          contents.some(Boolean) && row("batch", contents.map((text) => text ?? "another one"), false),
          receivers.every(Boolean) && row("sent to", receivers, false))),
      el("p", { class: "help" }, `The signatures are valid, so no other node can have made this up. Held by ${nodesText(held_by)}.`,
        more.length > 0 && ` It did the same ${counted(more.length, "more time", "more times")}.`));
  });
}

function abridged(value) {
  return value.replace(/[0-9a-f]{16,}/g, (digits) => `${digits.slice(0, 8)}…`);
}

function receiversOf(timeline, accused, title, fields) {
  const isIt = (arrow) => arrow?.from === String(accused) && arrow.title === title && fields.get("digest")?.startsWith(arrow.digest)
    && `${arrow.epoch} ${arrow.slots?.[1]}` === `${fields.get("view")} ${fields.get("sequence")}`;
  const arrows = timeline.notable.map((event) => event.arrow).filter(isIt);
  return arrows.length > 0 ? nodesText(arrows.map((arrow) => arrow.to)) : null;
}
