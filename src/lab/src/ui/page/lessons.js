// Lessons beside the diagram: words, commands, a question, and the answer compared with what happened.

import { button, byId, el, grouped } from "./dom.js";

export class Lessons {
  // `ask` sends a request to the server, `choose` shows a cluster, and `shown` returns the name of the one that is shown.
  constructor(app, { ask, choose, shown }) {
    Object.assign(this, { app, ask, choose, shown, panel: byId("lesson"), all: [], run: null });
  }

  async load() {
    this.all = await this.ask("lessons");
    byId("lessons-tab").classList.toggle("absent", this.all.length === 0);
    this.list();
  }

  list() {
    const card = (lesson) => button([el("b", {}, lesson.title), el("span", {}, lesson.summary)], () => this.begin(lesson), { class: "card" });
    this.panel.replaceChildren(el("p", { class: "help" }, "Each lesson has a cluster of its own, which ends with it."),
      ...[...grouped(this.all, ({ protocols }) => protocols.join(" and "))].flatMap(([protocols, lessons]) => [el("h3", {}, protocols), ...lessons.map(card)]));
  }

  // The lesson lives for as long as this request does, so it ends with the page, however that ends.
  async begin(lesson) {
    const run = this.run = { lesson, before: this.shown(), connection: new AbortController() };
    this.panel.replaceChildren(el("p", { role: "status" }, `Starting a cluster for “${lesson.title}”…`), this.endButton());
    try {
      const response = await fetch(`api/lessons/${lesson.name}`, { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}", signal: run.connection.signal });
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (let part = {}; !part.done && !/\S.*\n/.test(text); text += part.value ?? "") part = await reader.read();
      const begun = JSON.parse(text);
      if (begun.error) throw new Error([begun.error, begun.hint].filter(Boolean).join(" – "));
      Object.assign(run, { id: begun.run, clusters: begun.clusters });
      await this.step(0);
      while (!(await reader.read()).done);
      throw new Error("the lesson has lost its connection");
    } catch (error) {
      if (this.run === run) this.panel.replaceChildren(el("p", { class: "bad", role: "alert" }, error.message), this.endButton());
    }
  }

  endButton() {
    return button("End the lesson", async () => {
      const { connection, before } = this.run;
      this.run = null;
      connection.abort();
      this.list();
      await this.choose(before);
    });
  }

  async step(number) {
    const { lesson, id, clusters } = this.run;
    const { say, run: commands, ask: question, choices, cluster } = lesson.steps[number];
    await this.choose(clusters[cluster].name);
    if (this.run?.id !== id) return;
    const output = el("div", { "aria-live": "polite" }, commands.map((command) => el("code", { class: "command" }, `$ consensusctl ${command}`)));
    const next = number + 1 < lesson.steps.length && button("Next", () => this.step(number + 1), { class: "primary" });
    const after = el("div", { hidden: commands.length > 0 }, question && this.question(`lesson-runs/${id}/${number}/answer`, question, choices),
      next || el("p", { class: "help" }, "This is the last step. The cluster stays for your own experiments until you end the lesson."));
    const start = commands.length > 0 && button(commands.length === 1 ? "Run this command" : "Run these commands", async () => {
      start.disabled = true;
      await this.choose(clusters[cluster].name);
      const result = await this.app.watching(() => this.ask(`lesson-runs/${id}/${number}`, {})).catch((error) => ({ commands: [], problem: error.message }));
      // The page shows what long outputs say.
      const ran = ({ command, output: text }) => el("details", { open: text.trim().split("\n").length <= 4 },
        el("summary", {}, el("code", {}, command)), el("pre", {}, text.trim() || "(no output)"));
      output.replaceChildren(...result.commands.map(ran), result.problem ? el("p", { class: "bad" }, result.problem) : "");
      start.remove();
      after.hidden = false;
      after.querySelector("input, button")?.focus();
    }, { class: "primary" });
    this.panel.replaceChildren(el("div", {},
      el("h3", {}, `${lesson.title}, step ${number + 1} of ${lesson.steps.length}`), el("progress", { value: number + 1, max: lesson.steps.length, "aria-label": "Progress" }),
      el("p", { class: "say" }, say.split("`").map((part, n) => (n % 2 ? el("code", {}, part) : part))), output, start, after, el("div", { class: "buttons" }, this.endButton())));
    (start || after.querySelector("input, button"))?.focus({ preventScroll: true });
    this.panel.parentElement.scrollTop = 0;
  }

  question(path, text, choices) {
    const [verdict, input] = [el("output", { "aria-live": "polite" }), el("input", { name: "answer", required: true, autocomplete: "off", "aria-label": "Your answer", placeholder: choices.length ? "a letter, or the answer" : "your answer" })];
    const judge = async (answer) => {
      const judged = await this.ask(path, { answer }).catch((error) => ({ error: error.message }));
      verdict.textContent = judged.error ?? (judged.right == null ? "That is none of the choices: give a letter, or the text of one."
        : `${judged.right ? "Right." : `Wrong: the answer is “${judged.answer}”.`} ${judged.because}`);
      verdict.className = judged.right ? "good" : "bad";
      verdict.scrollIntoView({ block: "nearest" });
    };
    const letter = (n) => String.fromCharCode(97 + n);
    return el("form", { class: "question", onsubmit: (event) => {
      event.preventDefault();
      judge(input.value);
    } }, el("fieldset", {}, el("legend", {}, text),
      choices.map((choice, n) => button([el("b", {}, letter(n)), choice], () => judge(input.value = choice), { class: "choice" })),
      el("div", { class: "buttons" }, input, el("button", {}, "Answer"))), verdict);
  }
}
