// Lessons beside the diagram: words, commands, a question, and the answer compared with what happened.

import { drawCard } from "./details.js";
import { button, byId, el, errorText, focusOn, grouped, messageOf, required } from "./dom.js";

/** @import { App } from "./app.js" */

/**
 * What lessons need from the live source.
 * @typedef {object} LessonHost
 * @property {<Answer>(path: string, body?: object) => Promise<Answer>} ask
 * @property {(path: string, body: object, signal: AbortSignal) => Promise<Response>} post
 * @property {(name: string) => Promise<void>} chooseCluster
 * @property {() => string} shownCluster
 */

/**
 * @typedef {object} LessonRun
 * @property {Lesson} lesson
 * @property {string} previousCluster The cluster to which the page returns after the lesson.
 * @property {AbortController} connection
 * @property {string} path The run's path in the API; empty until its clusters have started.
 * @property {{ name: string }[]} clusters
 */

/** An output with more lines than this is folded, because the page shows what it says. */
const MAX_UNFOLDED_LINES = 4;
const LAST_STEP_NOTE = "This is the last step. The cluster stays for your own experiments until you end the lesson.";

export class Lessons {
  #panel = byId("lesson");
  /** @type {Lesson[]} */
  #all = [];
  /** @type {LessonRun | null} */
  #run = null;

  /**
   * @param {App} app
   * @param {LessonHost} host
   */
  constructor(app, host) {
    this.app = app;
    this.host = host;
  }

  get isRunning() {
    return this.#run != null;
  }

  async load() {
    this.#all = await this.host.ask("lessons");
    byId("lessons-tab").classList.toggle("absent", this.#all.length === 0);
    this.#showList();
  }

  #showList() {
    this.#panel.replaceChildren(
      el("p", { class: "help" }, "Each lesson has a cluster of its own, which ends with it."),
    );
    for (const [heading, lessons] of grouped(this.#all, ({ protocols }) => protocols.join(" and "))) {
      const cards = lessons.map((lesson) => drawCard(lesson.title, lesson.summary, () => this.#begin(lesson)));
      this.#panel.append(el("h3", {}, heading), ...cards);
    }
  }

  /** @param {Lesson} lesson */
  async #begin(lesson) {
    const previousCluster = this.host.shownCluster();
    const run = { lesson, previousCluster, connection: new AbortController(), path: "", clusters: [] };
    this.#run = run;
    const status = el("p", { role: "status" }, `Starting a cluster for “${lesson.title}”…`);
    this.#panel.replaceChildren(status, this.#endButton(run));
    try {
      await this.#connect(run);
    } catch (error) {
      if (this.#run !== run) return;
      this.#panel.replaceChildren(el("p", { class: "bad", role: "alert" }, messageOf(error)), this.#endButton(run));
    }
  }

  /**
   * Starts a lesson on the server. The lesson lives for as long as this request does, so it ends with the page.
   * @param {LessonRun} run
   */
  async #connect(run) {
    const response = await this.host.post(`lessons/${run.lesson.name}`, {}, run.connection.signal);
    const reader = required(response.body).pipeThrough(new TextDecoderStream()).getReader();
    /** @type {LessonStart | ErrorReply} */
    const start = JSON.parse(await readFirstLine(reader));
    if ("error" in start) throw new Error(errorText(start));
    run.path = `lesson-runs/${start.run}`;
    run.clusters = start.clusters;
    await this.#showStep(run, 0);
    while (true) {
      const { done } = await reader.read();
      if (done) throw new Error("the lesson has lost its connection");
    }
  }

  /** @param {LessonRun} run */
  #endButton({ connection, previousCluster }) {
    return button("End the lesson", async () => {
      this.#run = null;
      connection.abort();
      this.#showList();
      await this.host.chooseCluster(previousCluster);
    });
  }

  /**
   * @param {LessonRun} run
   * @param {number} position The position of the step whose cluster is shown.
   */
  #showCluster({ lesson, clusters }, position) {
    const { cluster } = lesson.steps[position];
    return this.host.chooseCluster(clusters[cluster].name);
  }

  /**
   * @param {LessonRun} run
   * @param {number} position
   */
  async #showStep(run, position) {
    await this.#showCluster(run, position);
    if (this.#run !== run) return;
    const { title, steps } = run.lesson;
    const { say, run: commands, ask: question, choices } = steps[position];
    const hasCommands = commands.length > 0;
    const prompts = commands.map((command) => el("code", { class: "command" }, `$ consensusctl ${command}`));
    const output = el("div", { "aria-live": "polite" }, prompts);
    const form = question && this.#drawQuestion(`${run.path}/${position}/answer`, question, choices);
    const followUp = el("div", { hidden: hasCommands }, form, this.#drawNext(run, position));
    const runButton = hasCommands ? this.#runButton(run, position, output, followUp) : null;

    const content = [
      el("h3", {}, `${title}, step ${position + 1} of ${steps.length}`),
      el("progress", { value: position + 1, max: steps.length, "aria-label": "Progress" }),
      el("p", { class: "say" }, withCodeSpans(say)),
      output,
      runButton,
      followUp,
      el("div", { class: "buttons" }, this.#endButton(run)),
    ];
    this.#panel.replaceChildren(el("div", {}, content));
    focusOn(runButton ?? followUp.querySelector("input, button"), { preventScroll: true });
    byId("lessons").scrollTop = 0;
  }

  /**
   * @param {LessonRun} run
   * @param {number} position
   */
  #drawNext(run, position) {
    if (position + 1 === run.lesson.steps.length) return el("p", { class: "help" }, LAST_STEP_NOTE);
    return button("Next", () => this.#showStep(run, position + 1), { class: "primary" });
  }

  /**
   * @param {LessonRun} run
   * @param {number} position
   * @param {HTMLElement} output Gets the output of the step's commands.
   * @param {HTMLElement} followUp Is revealed after the commands have run.
   */
  #runButton(run, position, output, followUp) {
    const onClick = async () => {
      runButton.disabled = true;
      const { commands, problem } = await this.#runCommands(run, position);
      output.replaceChildren(...commands.map(drawOutput));
      if (problem) output.append(el("p", { class: "bad" }, problem));
      runButton.remove();
      followUp.hidden = false;
      focusOn(followUp.querySelector("input, button"));
    };
    const label = run.lesson.steps[position].run.length === 1 ? "Run this command" : "Run these commands";
    const runButton = button(label, onClick, { class: "primary" });
    return runButton;
  }

  /**
   * @param {LessonRun} run
   * @param {number} position
   * @returns {Promise<LessonOutput>}
   */
  async #runCommands(run, position) {
    await this.#showCluster(run, position);
    try {
      return await this.app.watching(() => this.host.ask(`${run.path}/${position}`, {}));
    } catch (error) {
      return { commands: [], problem: messageOf(error) };
    }
  }

  /**
   * @param {string} path Where the server judges answers.
   * @param {string} question
   * @param {string[]} choices
   */
  #drawQuestion(path, question, choices) {
    const verdict = el("output", { "aria-live": "polite" });
    const input = el("input", {
      name: "answer",
      required: true,
      autocomplete: "off",
      "aria-label": "Your answer",
      placeholder: choices.length > 0 ? "a letter, or the answer" : "your answer",
    });
    const choiceButtons = choices.map((choice, n) => {
      const letter = String.fromCharCode("a".charCodeAt(0) + n);
      const onClick = () => {
        input.value = choice;
        this.#judge(path, choice, verdict);
      };
      return button([el("b", {}, letter), choice], onClick, { class: "choice" });
    });
    const freeAnswer = el("div", { class: "buttons" }, input, el("button", {}, "Answer"));
    const fieldset = el("fieldset", {}, el("legend", {}, question), choiceButtons, freeAnswer);
    const form = el("form", { class: "question" }, fieldset, verdict);
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#judge(path, input.value, verdict);
    });
    return form;
  }

  /**
   * @param {string} path
   * @param {string} answer
   * @param {HTMLElement} output
   */
  async #judge(path, answer, output) {
    try {
      /** @type {LessonVerdict} */
      const verdict = await this.host.ask(path, { answer });
      output.textContent = verdictText(verdict);
      output.className = verdict.right ? "good" : "bad";
    } catch (error) {
      output.textContent = messageOf(error);
      output.className = "bad";
    }
    output.scrollIntoView({ block: "nearest" });
  }
}

/**
 * Reads until a line that is not blank is complete, or the stream ends.
 * @param {ReadableStreamDefaultReader<string>} reader
 */
async function readFirstLine(reader) {
  let text = "";
  while (!/\S.*\n/.test(text)) {
    const { done, value } = await reader.read();
    if (done) break;
    text += value;
  }
  return text;
}

/** @param {string} text A text with code between backticks. */
function withCodeSpans(text) {
  return text.split("`").map((part, n) => (n % 2 === 1 ? el("code", {}, part) : part));
}

/** @param {{ command: string, output: string }} result */
function drawOutput({ command, output }) {
  const text = output.trim() || "(no output)";
  const open = text.split("\n").length <= MAX_UNFOLDED_LINES;
  return el("details", { open }, el("summary", {}, el("code", {}, command)), el("pre", {}, text));
}

/** @param {LessonVerdict} verdict */
function verdictText({ right, answer, because }) {
  if (right == null) return "That is none of the choices: give a letter, or the text of one.";
  return right ? `Right. ${because}` : `Wrong: the answer is “${answer}”. ${because}`;
}
