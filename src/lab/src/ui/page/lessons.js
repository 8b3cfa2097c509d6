// Lessons beside the diagram: words, commands, a question, and the answer compared with what happened.

import { byId, el } from "./dom.js";

let lessons = [];
// The cluster of the lesson in progress.
let cluster = null;

async function post(path, body = {}) {
  const response = await fetch(`api/${path}`, {
    method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body),
  });
  const answer = await response.json();
  if (!response.ok) throw new Error([answer.error, answer.hint].filter(Boolean).join(" – "));
  return answer;
}

// Lists the lessons. `open` shows the cluster of a lesson that has begun.
export async function loadLessons(open) {
  lessons = await (await fetch("api/lessons")).json();
  byId("learn").hidden = lessons.length === 0;
  list(open);
}

// Nobody can continue a lesson after its page is gone.
window.addEventListener("pagehide", () => {
  if (cluster) navigator.sendBeacon(`api/classes/${cluster}/end`, new Blob(["{}"], { type: "application/json" }));
});

function list(open) {
  const row = (lesson) => el("li", {}, el("button", { type: "button", onclick: () => begin(lesson, open) }, lesson.title),
    ` ${lesson.summary} `, el("small", {}, `(${lesson.protocol})`));
  byId("lesson").replaceChildren(el("ul", { class: "lessons" }, ...lessons.map(row)));
}

async function begin(lesson, open) {
  byId("lesson").replaceChildren(el("p", {}, `Starting a cluster for “${lesson.title}”…`));
  try {
    ({ cluster } = await post(`lessons/${lesson.name}`));
    document.body.classList.add("learning");
    await open(cluster);
    step(lesson, 0, open);
  } catch (error) {
    byId("lesson").replaceChildren(el("p", { class: "differs" }, error.message), back(open));
  }
}

function back(open) {
  return el("button", { type: "button", onclick: async (event) => {
    event.target.disabled = true;
    if (cluster) await post(`classes/${cluster}/end`).catch(() => {});
    cluster = null;
    document.body.classList.remove("learning");
    await open(null);
    list(open);
  } }, "end the lesson");
}

function step(lesson, number, open) {
  const { say, run, ask, choices } = lesson.steps[number];
  const output = el("div", { "aria-live": "polite" });
  const next = number + 1 < lesson.steps.length
    ? el("button", { type: "button", hidden: run.length > 0, onclick: () => step(lesson, number + 1, open) }, "next") : null;
  const question = ask ? questionOf(lesson, number, ask, choices) : null;
  if (question) question.hidden = run.length > 0;
  const start = run.length === 0 ? null : el("button", { type: "button", class: "run", onclick: async () => {
    start.disabled = true;
    const result = await post(`classes/${cluster}/${lesson.name}/${number}`).catch((error) => ({ commands: [], problem: error.message }));
    output.replaceChildren(...result.commands.flatMap((ran) => [el("code", {}, `$ ${ran.command}`), el("pre", {}, ran.output.trim())]),
      result.problem ? el("p", { class: "differs" }, result.problem) : "");
    for (const shown of [next, question]) if (shown) shown.hidden = false;
    start.remove();
  } }, run.length === 1 ? "run this command" : "run these commands");
  byId("lesson").replaceChildren(
    el("h3", {}, `${lesson.title}, ${number + 1} of ${lesson.steps.length}`),
    el("p", {}, say),
    ...run.map((command) => el("code", { class: "command" }, `consensusctl ${command}`)),
    ...[start, output, question].filter(Boolean),
    el("div", { class: "buttons" }, ...[next, back(open)].filter(Boolean)),
  );
}

function questionOf(lesson, number, ask, choices) {
  const answer = el("output", { "aria-live": "polite" });
  const inputs = choices.length
    ? choices.map((choice, n) => el("label", { class: "choice" }, el("input", { type: "radio", name: "answer", value: n + 1, required: true }), ` ${choice}`))
    : [el("input", { name: "answer", required: true, autocomplete: "off" })];
  return el("form", { class: "question", onsubmit: async (event) => {
    event.preventDefault();
    const given = new FormData(event.target).get("answer");
    const judged = await post(`classes/${cluster}/${lesson.name}/${number}/answer`, { answer: given })
      .catch((error) => ({ right: false, answer: "?", because: error.message }));
    const right = choices.length ? choices[Number(judged.answer) - 1] ?? judged.answer : judged.answer;
    answer.textContent = `${judged.right ? "Right." : `No: ${right}.`} ${judged.because}`;
    answer.className = judged.right ? "good" : "differs";
  } }, el("fieldset", {}, el("legend", {}, ask), ...inputs, " ", el("button", {}, "answer")), answer);
}
