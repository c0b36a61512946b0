// The lesson of `quorate demo`: buttons that break things, a guided tour, and the verdict of a checker.
//
// The buttons talk to the control port of the demo, whose port and token are in the address that the demo prints. No other
// deployment has one.

import { events, isLoggedIn } from "./api.js";
import { clusterTime } from "./clock.js";
import { ago, duration, h, keep, keepFocus, number, put, say, setBusy, span, timeOfDay } from "./dom.js";
import { nameForm } from "./register.js";
import { abortWhenHidden, untilVisible } from "./visibility.js";

const RETRY_MS = 1000;
/** Without a leader or a new operation for this long, the checker waits. Elections take less. */
const STALLED_MS = 2000;
/** The tour needs a majority that survives a failure. */
const NODES_MIN = 3;
/** If the demo has never responded after this many attempts, there is none. */
const FAILURES_MAX = 5;

const KILL = ["Kill", "kill", "Kill the process to simulate a crash"];
/** What can be done with a node in each state: `[title, action, explanation]`. */
const ACTIONS = {
  running: [
    KILL,
    ["Pause", "pause", "Freeze its process, as if the machine hung"],
    ["Cut off", "cut-off", "Disconnect it from the other nodes. Clients still reach it"],
    ["Slow disk", "slow-disk", "Make every write to its disk take 200 ms"],
  ],
  down: [["Start", "start", "Start it again with its data"]],
  paused: [["Continue", "continue", "Resume the process"]],
  "cut off": [["Reconnect", "reconnect", "Connect it to the other nodes again"], KILL],
  "slow disk": [["Stop slowing the disk", "fast-disk", "Let its disk work normally again"], KILL],
};

/** What the card of a node says about a fault that can hardly be seen from outside. */
const FAULTS = { paused: "Paused.", "cut off": "Cut off from the other nodes.", "slow disk": "Slow disk: each write to it takes 200 ms." };
/** A button of the tour that concerns no node. */
const COMPARE = ["", ["Compare reads", "compare"]];

/** Reads the address, and connects to the demo. `changed` is called after every report. */
export function start(changed) {
  const found = location.hash.match(/^#demo=(\d+)\.(\w+)$/);
  // The control port accepts requests only from the address that the demo prints.
  if (found && location.hostname === "localhost") location.hostname = "127.0.0.1";
  if (found) {
    const address = `${found[1]}.${found[2]}`;
    // This is another demo, and its tour begins.
    if (address !== sessionStorage.getItem("demo")) sessionStorage.removeItem("tour");
    sessionStorage.setItem("demo", address);
    history.replaceState(null, "", "#/");
  }
  const [port, token] = (sessionStorage.getItem("demo") ?? "").split(".");
  if (!token) return { panel: () => null, update: () => {}, fault: () => "" };
  const ask = (method, path, signal, body) =>
    fetch(`http://127.0.0.1:${port}${path}`, { method, signal, body, headers: { authorization: `Bearer ${token}` } });
  const lesson = { demo: null, trouble: "", reads: null, act, ask, panel: (app) => panel(lesson, app), update: (element, member) => buttons(lesson, element, member), fault: (member) => FAULTS[stateOf(lesson, member)] ?? "", isExplained: () => false };

  async function act(path) {
    const response = await ask("POST", path);
    lesson.trouble = response.ok ? "" : await response.text();
    // They showed how the nodes were before, which the tour may just be explaining.
    if (!lesson.isExplained()) lesson.reads = null;
    changed();
  }

  // Browsers keep pages that were left, and their connections. There can only be a few.
  let ending = null;
  addEventListener("pagehide", () => ending?.abort());

  async function follow() {
    for (let failures = 0; failures < FAILURES_MAX || lesson.isKnown; failures++) {
      await untilVisible();
      ending = abortWhenHidden();
      try {
        for await (const demo of events("/events", ending.signal, { fetch: (path, signal) => ask("GET", path, signal) })) {
          if (demo.operations !== lesson.demo?.operations) lesson.workedAt = performance.now();
          [lesson.demo, lesson.isKnown, lesson.pause] = [demo, true, worstPause(lesson.pause, demo)];
          changed();
        }
      } catch {
        // The demo has ended, or is being started again.
      }
      ending.abort();
      // The tab has closed the stream itself, so the demo has not failed.
      if (document.hidden) continue;
      lesson.demo = null;
      changed();
      await new Promise((done) => setTimeout(done, RETRY_MS));
    }
    // This is another cluster at the same address.
    sessionStorage.removeItem("demo");
  }
  follow();
  return lesson;
}

/** The pause of writes that still lasts, or the longest one since the visitor last did something. A busy machine causes short ones, too. */
function worstPause(known, { pause, timeline }) {
  if (pause?.ended_at_unix_ms === null) return pause;
  const caused = [known, pause].filter((one) => one?.ended_at_unix_ms > timeline.at(-1)?.at_unix_ms);
  return caused.sort((a, b) => b.ms - a.ms)[0];
}

const stateOf = ({ demo }, member) => demo?.nodes.find((node) => node.name === member.name)?.state;

/** The button that undoes what was done to a node: its title, an empty text if nothing was done, or null if there is no such node in a demo. */
export function undo(lesson, name) {
  const state = stateOf(lesson, { name });
  if (!state) return null;
  return state === "running" ? "" : ACTIONS[state][0][0];
}

function buttons(lesson, element, member) {
  const state = stateOf(lesson, member) ?? "";
  // Only if the state has changed, so that a button does not disappear under the pointer.
  if (element.dataset.state === state) return;
  element.dataset.state = state;
  const hasFocus = element.contains(document.activeElement);
  element.replaceChildren(...(ACTIONS[state] ?? []).map((action) => button(lesson, member.name, action, action[0], `${action[0]}: ${member.name}`)));
  if (hasFocus) element.querySelector(":not(.danger)")?.focus({ preventScroll: true });
}

const button = (lesson, name, [, action, explanation], text, label) =>
  h("button", { type: "button", class: action === "kill" ? "quiet danger" : "quiet", title: explanation, "aria-label": label, onclick: once(() => lesson.act(`/nodes/${name}/${action}`)) }, text);

/** Ignores the second click of a double click, which may hit the next button at the same place. */
const once = (act) => ({ detail }) => detail < 2 && act();

// --- The tour --------------------------------------------------------------------------------------------------------

const hasNewLeader = ({ report }, begin) => report.leader !== null && report.leader !== begin.leader;
const leader = ({ report }) => report.members.find((member) => member.id === report.leader);
const running = (app) => app.lesson.demo.nodes.filter((node) => node.state === "running");
/** Learners do not count towards a majority. */
const runningVoters = (app) => running(app).filter((node) => app.report.members.some(({ name, role }) => name === node.name && role !== "learner"));
const hasMajority = (app) => runningVoters(app).length > app.report.voters / 2;
const isWhole = (app) => app.report.leader !== null && running(app).length === app.lesson.demo.nodes.length && areHealthy(app);
/** Members that do not belong to this demo were added by hand. */
const areHealthy = ({ report, lesson }) => report.members.every((member) => member.health === "healthy" || !stateOf(lesson, member));

/** Buttons, each as the name of a node and an action: one that stops a node, for all that run or only for the leader. */
const stop = (wanted, nodes) => nodes.map((node) => [node.name, ACTIONS.running.find(([, action]) => action === wanted)]);
const stopLeader = (wanted, app) => stop(wanted, running(app).filter((node) => node.name === leader(app)?.name));
/** The buttons that end what the visitor has done to the nodes. */
const mend = (app) => app.lesson.demo.nodes.filter((node) => node.state !== "running").map((node) => [node.name, ACTIONS[node.state][0]]);

/** Whether a node returned an old value, and only where that is allowed. */
const isOutdated = (reads) => reads?.some((node) => !node.linearizable && node.serializable && node.serializable.unix_ms < current(reads));

/** The latest time that a linearizable read returned, 0 if there is no such key, or null if none was answered: then nobody knows what is current. */
function current(reads) {
  const answers = reads.map((node) => node.linearizable).filter(Boolean);
  return answers.length ? Math.max(...answers.map((answer) => answer.unix_ms)) : null;
}

/**
 * The steps: a title, what to do, and what it shows once `isDone(app, begin)` holds. `begin` is the state at the
 * beginning of the step. `next(app, begin)` is what to do after the first half, if there is one. The cards of the nodes may be
 * outside the window, so `offers(app, begin)` returns the buttons that the step needs, and `offersAfter` those that its end needs.
 */
const STEPS = [
  {
    title: "A cluster agrees on everything",
    todo: "Each node below has a copy of all data. The leader appends every write to a log, and the followers replicate it. A test client reads and writes continuously, and checks every response.",
    asksForName: true,
  },
  {
    title: "Kill the leader, and watch",
    todo: "This button kills the leader's process to simulate a crash. Each node's card has the same button.",
    offers: (app) => stopLeader("kill", app),
    isDone: hasNewLeader,
    explanation: (app) =>
      `The others noticed that it was gone, and held an election. ${leader(app).name} got the votes of a majority and is the new leader. Every election begins a new term: this is term ${number(app.report.term)}. The strip on each card is the node's log, with a different colour for each term.`,
  },
  {
    title: "Bring it back",
    todo: "Press Start on the node that is down.",
    offers: mend,
    isDone: isWhole,
    explanation: () => "It asked the leader for everything that it had missed. As soon as its log was complete, the cluster could lose a node again.",
  },
  {
    title: "Take away the majority",
    todo: "Kill nodes until there is no majority left: with three nodes, kill two.",
    offers: (app) => (hasMajority(app) ? stop("kill", runningVoters(app)) : []),
    offersAfter: mend,
    isDone: (app) => app.report.leader === null && !hasMajority(app),
    explanation: () =>
      "Without a majority, also called a quorum, no leader can be elected, and nothing can be written. That is on purpose: if two halves carried on separately, they would contradict each other. As soon as a majority runs again, the cluster continues where it stopped.",
  },
  {
    title: "Cut the leader off",
    todo: "This step needs all nodes, so start any that are down. Then press Cut off on the leader.",
    offers: (app, begin) => (!begin.wasWhole ? mend(app) : hasNewLeader(app, begin) ? [COMPARE] : stopLeader("cut-off", app)),
    offersAfter: mend,
    next: (app, begin) => begin.wasWhole && hasNewLeader(app, begin) && `${leader(app).name} is the new leader. Press Compare reads: it writes the time, and then reads it from every node.`,
    isDone: (app, begin) => begin.wasWhole && hasNewLeader(app, begin) && isOutdated(app.lesson.reads),
    explainsReads: true,
    explanation: () =>
      "The old leader still runs, but it does not know the new time. A linearizable read must never return an old value. So the node first has to ask a majority, which it cannot reach, and does not answer. A serializable read skips that check, so it returned a stale value. Now press Reconnect, and the node catches up.",
  },
];

/** What the first step says in a demo with web apps, before and after a name is registered. */
function aboutName(entry) {
  if (!entry) return "Add a write of your own: register a name.";
  return `The balancer sent “${entry.name}” to the web app ${entry.host}, which confirmed it once a majority of the nodes had it on disk. Register another name, or press Next.`;
}

function panel(lesson, app) {
  const verdict = h("p", { class: "verdict" });
  // The verdict's count changes all the time, so screen readers announce only a violation.
  const violation = h("p", { class: "spoken", role: "alert" });
  const title = h("h2", {});
  // It gets the focus from a button that goes away, so Tab leads to the next one, and a second Enter kills no node.
  const text = h("p", { role: "status", tabIndex: -1 });
  const naming = h("p", { role: "status" });
  const form = nameForm((json) => lesson.ask("POST", "/names", null, json), registered);
  const lookUp = h("a", { target: "_blank" });
  const offered = h("div", { class: "buttons" });
  const next = h("button", { type: "button", onclick: () => go(tour.step + 1) });
  const again = h("button", { type: "button", class: "quiet", onclick: () => go(0) }, "Start over");
  const dots = h("ol", { class: "dots", "aria-hidden": "true" }, STEPS.map(() => h("li", {})));
  const add = h("button", { type: "button", class: "quiet", onclick: once(addNode) }, "Add a node");
  const about = "Write the time, and then read it on every node: one that is cut off may return a stale value";
  const comparison = () => h("button", { type: "button", class: "quiet", title: about, onclick: compareReads }, "Compare reads");
  const pause = h("p", { class: "soft" });
  const joining = h("p", { class: "soft", role: "status" });
  const trouble = h("p", { class: "bad", role: "alert" });
  const reads = h("div", { class: "scroll", role: "status" });
  // Visitors who press a button further down see there that the tour goes on. The page itself does not move.
  const back = h("button", { type: "button", class: "back", hidden: true, onclick: () => root.focus() }, "Back to the tour ↑");
  const controls = h("div", { class: "buttons" }, form, next, again, h("p", {}, lookUp));
  const root = h("section", { class: "card lesson", tabIndex: -1 }, h("div", { class: "tour" }, dots, title, text, naming, offered, controls), h("div", {}, verdict, violation, pause, h("div", { class: "buttons" }, add, comparison()), joining, trouble, reads), back);
  // It outlives this page, so that the tour goes on after a look at another one, or after a reload.
  let tour = JSON.parse(sessionStorage.getItem("tour")) ?? { step: 0, begin: {}, done: false };
  let shown = null;
  let isSeen = true;
  const showBack = () => (back.hidden = isSeen || !tour.said);
  new IntersectionObserver(([{ isIntersecting }]) => ((isSeen = isIntersecting), showBack()), { rootMargin: "-60px 0px 0px", threshold: 0.5 }).observe(text);

  function go(step) {
    tour = { step, begin: {}, done: false, entry: step > 0 ? tour.entry : null };
    // After the last step, nothing else does this.
    remember();
    lesson.reads = null;
    draw();
  }

  const remember = () => sessionStorage.setItem("tour", JSON.stringify(tour));

  lesson.isExplained = () => tour.done && Boolean(STEPS[tour.step]?.explainsReads);

  const offerOne = ([name, action]) => {
    if (!name) return comparison();
    // Such as `Kill n1` and `Stop slowing the disk of n1`.
    return button(lesson, name, action, `${action[0]}${action[1] === "fast-disk" ? " of" : ""} ${name}`);
  };
  const offer = (wanted) => keep(offered, wanted, ([name, [, action]]) => `${action} ${name}`, offerOne, () => {});

  function registered({ name, host }) {
    tour.entry = { name, host };
    remember();
    draw();
  }

  /** The form of the first step. Later steps link to the name, to show whether the cluster still serves it. */
  function drawName(isAsked) {
    const site = lesson.demo?.form;
    form.hidden = !site || !isAsked;
    naming.hidden = form.hidden;
    say(naming, aboutName(tour.entry));
    put(next, "class", form.hidden || tour.entry ? null : "quiet");
    lookUp.parentNode.hidden = !site || !tour.entry;
    if (lookUp.parentNode.hidden) return;
    put(lookUp, "href", `${site}/names/${encodeURIComponent(tour.entry.name)}`);
    say(lookUp, `Look up “${tour.entry.name}” in the web app`);
  }

  function addNode() {
    if (app.report?.leader) return lesson.act("/nodes");
    lesson.trouble = "A node cannot be added now: like every write, that needs a leader and a majority.";
    draw();
  }

  async function compareReads({ target }) {
    setBusy(target, true);
    try {
      lesson.reads = await (await lesson.ask("POST", "/reads")).json();
      draw();
    } finally {
      setBusy(target, false);
    }
  }

  const draw = () => keepFocus(text, drawStep);

  function drawStep() {
    const { step: at, begin } = tour;
    const step = STEPS[at];
    say(trouble, lesson.trouble);
    if (shown !== lesson.reads) reads.replaceChildren(...(lesson.reads ? [table(lesson.reads)] : []));
    shown = lesson.reads;
    [...dots.children].forEach((dot, index) => put(dot, "class", index < at ? "done" : index === at ? "now" : ""));
    again.hidden = at === 0;
    next.hidden = !step;
    showBack();
    drawName(step?.asksForName && lesson.demo?.nodes.length >= NODES_MIN);
    if (lesson.demo && lesson.demo.nodes.length < NODES_MIN) {
      say(title, "A cluster that cannot lose a node");
      say(text, "For a guided tour, start the demo with three nodes.");
      next.hidden = true;
      return;
    }
    if (!step) {
      offer([]);
      say(title, "Tour complete");
      say(text, "Elections, replication, a majority for every write and every linearizable read: this is Raft. Break whatever you like, and keep an eye on the checker's result at the top.");
      return;
    }
    if (app.report && lesson.demo) {
      if (begin.leader === undefined && app.report.leader !== null) begin.leader = app.report.leader;
      begin.wasWhole ||= isWhole(app);
      if (begin.wasWhole && isWhole(app) && !tour.done) begin.leader = app.report.leader;
      tour.done ||= !step.isDone || (begin.leader !== undefined && step.isDone(app, begin));
      // What it shows remains true when the nodes change again.
      const said = tour.isExplained ? tour.said : (tour.done ? step.explanation : step.next)?.(app, begin) || null;
      [tour.said, tour.isExplained] = [said, tour.done];
      offer((tour.done ? step.offersAfter : step.offers)?.(app, begin) ?? []);
    }
    remember();
    say(title, `${at + 1}. ${step.title}`);
    say(text, tour.said ?? step.todo);
    next.disabled = !tour.done;
    say(next, at === STEPS.length - 1 ? "Finish" : "Next");
  }

  /** Called with every report. */
  lesson.draw = () => {
    const { demo } = lesson;
    const isLeaderless = app.report?.leader === null && performance.now() - app.ledAt > STALLED_MS;
    const isStalled = isLeaderless || performance.now() - lesson.workedAt > STALLED_MS;
    put(verdict, "class", `verdict ${demo?.violation ? "bad" : isStalled || demo?.undecided ? "warn" : "good"}`);
    say(verdict, demo ? judged(demo, isStalled && cause(app)) : "The demo is not responding.");
    say(violation, demo?.violation ? `A guarantee was violated. ${demo.violation}` : "");
    pause.hidden = !demo || !lesson.pause;
    say(pause, pause.hidden ? "" : paused(lesson.pause));
    const absent = demo?.nodes.find(({ name }) => app.report?.members.every((member) => member.name !== name));
    joining.hidden = !absent;
    say(joining, absent ? `${absent.name} is starting, and has not joined yet. If that takes long, check the demo's terminal output.` : "");
    keepFocus(text, () => (add.hidden = !demo || demo.nodes.length >= demo.nodes_max));
    draw();
  };
  lesson.draw();
  return root;
}

/** What each node answered when it was asked for the time. */
function table(reads) {
  const known = current(reads);
  const answer = (read) => {
    if (!read) return h("td", { class: "soft" }, "no answer");
    const value = read.unix_ms === null ? "no such key" : timeOfDay(read.unix_ms);
    if (known === null) return h("td", { class: "warn" }, value);
    if (read.unix_ms >= known) return h("td", { class: "good" }, `${value}, up to date`);
    return h("td", { class: "warn" }, read.unix_ms === null ? `${value}, outdated` : `${value}, ${span(known - read.unix_ms)} old`);
  };
  return h(
    "div",
    {},
    h(
      "table",
      {},
      h("thead", {}, h("tr", {}, ["Node", "Linearizable read", "Serializable read"].map((title) => h("th", {}, title)))),
      h("tbody", {}, reads.map((node) => h("tr", {}, h("td", {}, node.node), answer(node.linearizable), answer(node.serializable)))),
    ),
    known === null && h("p", {}, "No linearizable read was answered, so it is unknown whether the serializable ones are current."),
  );
}

/** For how long no write was acknowledged, or has not been until now. */
function paused({ ms, ended_at_unix_ms }) {
  if (ended_at_unix_ms === null) return `No write has been acknowledged for ${ms < 1000 ? duration(ms * 1000) : span(ms)}.`;
  return `No write was acknowledged for ${duration(ms * 1000)} (${ago(clusterTime() - ended_at_unix_ms)}).`;
}

/** Why the checker cannot write, as the end of a sentence. */
const cause = ({ report }) => (report?.leader === null ? ": it needs a majority of the nodes." : isLoggedIn() ? ": it has no credentials, and authentication is enabled." : ".");

/** `41,207 operations, 3 faults injected: no lost writes or incorrect reads so far` */
function judged(demo, stalled) {
  const faults = `${number(demo.faults)} ${demo.faults === 1 ? "fault" : "faults"} injected`;
  const count = `${number(demo.operations)} operations, ${faults}`;
  if (demo.violation) return `${count}: a guarantee was violated. ${demo.violation}`;
  if (stalled) return `${count}. At the moment, the checker cannot write${stalled}`;
  const remarks = [demo.undecided && `The checker could not verify ${number(demo.undecided)} operations.`, demo.disturbed].filter(Boolean);
  const doubt = remarks.length ? `. ${remarks.join(" ")}` : "";
  if (demo.checked) return `${count}: no lost writes or incorrect reads so far${doubt}`;
  return doubt ? `${count}${doubt}` : `${count}: the first check follows in a few seconds`;
}
