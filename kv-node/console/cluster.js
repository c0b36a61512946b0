// The first page: the whole system, who leads, how far each member is, what is wrong, and what happened.

import { etcd } from "./api.js";
import { ago, bytes, clockTime, command, grouped, h, keep, number, put, s, say, setCommand, span } from "./dom.js";
import { charts } from "./charts.js";
import { undo } from "./lesson.js";
import { HEALTH, picture, word } from "./picture.js";
import { keyLink, ranking } from "./ranking.js";
import { adviceWithConnection, userForRemedies } from "./shell.js";
import { systemCard } from "./system.js";
import * as trace from "./trace.js";

/** A figure that is older than this is greyed. */
const OLD_MS = 3000;
const DISARM = "quorate alarm disarm";

export function open(root, app) {
  const parts = {
    summary: h("h1", { "aria-live": "polite" }),
    detail: h("p", { class: "soft" }),
    learners: h("p", { class: "soft" }),
    archive: h("p", { class: "soft" }),
    standby: h("p", { class: "soft" }),
    problems: h("ul", { class: "problems", "aria-label": "Problems" }),
    alarms: h("div", { class: "action", hidden: true }, h("button", { type: "button", class: "quiet", onclick: () => disarm(app) }, "Disarm all alarms"), command(DISARM)),
    picture: s("svg", { viewBox: "0 0 400 300", role: "group", class: "picture" }),
    caption: h("p", { class: "soft" }, "Times are heartbeat round trips from the leader."),
    charts: h("div", { class: "charts" }),
    members: h("ul", { class: "members", "aria-label": "Members" }),
    timeline: h("ol", { class: "timeline", "aria-label": "Events", tabIndex: 0 }),
    busiest: h("ul", { class: "busiest" }),
  };
  const way = trace.panel(() => nameOf(app.report, app.report.leader));
  const system = systemCard();
  const lesson = app.lesson.panel(app);
  if (lesson) root.append(lesson);
  root.append(
    h("header", { class: "state summary" }, parts.summary, parts.detail, parts.standby, parts.archive, parts.learners, h("p", { class: "soft" }, "New to this? ", h("a", { href: "raft.html" }, "How Raft works here"))),
    parts.problems,
    parts.alarms,
    system.element,
    h("div", { class: "overview" }, h("section", { class: "card" }, parts.picture, parts.caption), h("section", { class: "card" }, parts.charts)),
    parts.members,
    h(
      "div",
      { class: "columns" },
      h("section", { class: "card" }, h("h2", {}, "Events"), parts.timeline),
      h(
        "div",
        {},
        h("section", { class: "card" }, h("h2", {}, "Trace a write"), way),
        h("section", { class: "card" }, h("h2", {}, "Hot keys"), parts.busiest),
      ),
    ),
  );
  // The tour refers to the cards, so a problem must not push them out of the window.
  if (lesson) parts.problems.before(parts.members);
  const chart = charts(parts.charts);
  return {
    update({ report, history }) {
      headline(parts, app, report);
      say(parts.learners, aboutLearners(app, report));
      say(parts.archive, aboutArchive(report.archive));
      say(parts.standby, aboutStandby(report.standby));
      for (const line of [parts.learners, parts.archive, parts.standby]) line.hidden = !line.textContent;
      const findings = [...(report.detailed_problems ?? report.problems), ...(report.balancer_problems ?? [])];
      findings.sort((a, b) => (a.severity !== "error") - (b.severity !== "error"));
      problems(parts.problems, findings.map((problem) => inDemo(problem, app, report)), userForRemedies(report));
      parts.alarms.hidden = !report.alarms.length;
      system.update(report);
      picture(parts.picture, app, report);
      parts.caption.hidden = report.leader === null;
      // Without a leader, this node only knows its own load.
      put(parts.charts, "class", report.leader === null ? "charts stale" : "charts");
      chart(history);
      keep(parts.members, report.members, (member) => member.id, card, (element, member) => update(element, member, app, report));
      keep(parts.timeline, report.timeline, (event) => event.at_unix_ms + event.text, entry, (element, event) =>
        // By the clock of the node: that of the browser may differ.
        say(element.lastChild, ago(Math.max(0, report.at_unix_ms + app.age() - event.at_unix_ms))),
      );
      ranking(parts.busiest, report.busiest.map(({ prefix, writes_per_s }) => ({ name: prefix, weight: writes_per_s, figure: `${number(writes_per_s)} writes/s` })), keyLink);
      const hidden = report.hides_busiest && "Requires the root role.";
      put(parts.busiest, "data-empty", report.leader === null ? "Unknown without a leader." : hidden || "No writes at the moment.");
    },
  };
}

const nameOf = (report, id) => report.members.find((member) => member.id === id)?.name || id;

function headline({ summary, detail }, app, report) {
  const { balancer_problems: balancerProblems = [] } = report;
  const outage = balancerProblems.find(({ severity }) => severity === "error");
  say(summary, outage ? `${outage.text}. ${report.summary}` : report.summary);
  // Without a report from the leader, nobody knows what can be lost.
  const isAtRisk = report.problems.length > 0 || balancerProblems.length > 0 || (!report.failure_tolerance && report.voters > 1);
  const worst = outage || report.leader === null || report.failure_tolerance < 0 ? "bad" : isAtRisk ? "warn" : "good";
  put(summary, "class", worst);
  const leader = report.leader === null ? "" : `${nameOf(report, report.leader)} leads in term ${number(report.term)} · `;
  say(detail, `${leader}as seen by ${nameOf(report, report.reported_by)}, ${ago(app.age())}`);
}

const lag = (ms) => (ms < 1000 ? "up to date" : `${span(ms)} behind`);

function aboutArchive(archive) {
  if (!archive) return "";
  if (archive.is_refused) return "Archive: uploads stopped";
  if (archive.revision === null) return "Archive: no uploads from this leader yet";
  return archive.backup_unix_ms === null ? "Archive: waiting for a full backup" : `Archive: ${lag(archive.lag_ms)}, at revision ${number(archive.revision)}`;
}

function aboutStandby(standby) {
  if (!standby) return "";
  const words = {
    seeding: "Standby: copying a full backup",
    following: `Standby (read-only): ${lag(standby.lag_ms)}, at revision ${number(standby.revision)}`,
    promoting: "Standby: promotion in progress",
    primary: standby.of && "Primary: becomes the standby again if the other cluster takes over",
  };
  // The other states are listed as problems.
  return words[standby.state] ?? "";
}

/** Why the cluster cannot lose more nodes than before, although it has more. */
function aboutLearners({ lesson: { demo } }, { members, voters }) {
  const names = members.filter((member) => member.role === "learner" && member.health === "healthy").map((member) => member.name);
  if (!names.length) return "";
  if (names.length > 1) return `${new Intl.ListFormat("en-GB").format(names)} are learners: they replicate data but do not vote, so they add no fault tolerance.`;
  // Autopilot keeps the number of voters odd.
  const next = demo && voters === 3 && demo.nodes.length < demo.nodes_max ? " Add another node, and both become voters." : "";
  return `${names[0]} is a learner: it replicates data but does not vote, so it adds no fault tolerance.${next}`;
}

/** In a demo, buttons undo what the visitor has done to the nodes. Commands, which could remove them, would mislead. */
function inDemo(problem, app, report) {
  const members = problem.unreachable ?? [];
  const buttons = members.map((id) => undo(app.lesson, nameOf(report, id)));
  if (!members.length || buttons.includes(null)) return problem;
  const titles = [...new Set(buttons)].filter(Boolean).join(" or ");
  const fix = titles ? `Press ${titles} on ${members.length === 1 ? "its card" : "their cards"}.` : "Nodes need a few seconds to start.";
  return { ...problem, fix, command: null };
}

function problems(list, found, user) {
  const create = (problem) =>
    h(
      "li",
      { class: problem.severity },
      h("p", {}, h("strong", {}, problem.text), " ", h("span", { class: "code" }, problem.code ?? "")),
      h("p", { class: "evidence" }),
      h("p", {}, `${adviceWithConnection(problem.fix, user)} `, problem.command && command(problem.command)),
    );
  // The numbers in a text change: the element is kept, so that its command can still be copied.
  const key = ({ text, fix, command }) => `${text.replace(/[\d.]+ (%|(s|min|h|days|entries|MiB|revisions)\b)/g, "")} ${fix} ${Boolean(command)} ${user}`;
  keep(list, found, key, create, (element, problem) => {
    say(element.querySelector("strong"), grouped(problem.text));
    say(element.querySelector(".evidence"), grouped((problem.evidence ?? []).join("\n")));
    if (problem.command) setCommand(element.querySelector(".command"), problem.command, user);
  });
}

async function disarm(app) {
  if (!(await app.unlock())) return;
  const explained = "The cluster will accept writes again. Space alarms clear automatically. Disarm other alarms only after fixing their cause.";
  if (!(await app.ask("Disarm all alarms?", [explained, command(DISARM)], [], "Disarm"))) return;
  await app.attempt(async () => {
    const { alarms = [] } = await etcd("maintenance/alarm", { action: "GET" });
    for (const alarm of alarms) await etcd("maintenance/alarm", { action: "DEACTIVATE", ...alarm });
  });
}

// --- Members ---------------------------------------------------------------------------------------------------------

/** Each with its name, a longer explanation, and its value. */
const FIGURES = [
  ["lag", "Entries of the leader's log that this node does not have yet", (member) => (member.role === "leader" ? null : member.lag === null ? "–" : `${number(member.lag)} ${member.lag === 1 ? "entry" : "entries"}`)],
  ["client writes", "Writes that clients sent to this node in the last second. Every node stores all writes, whichever node got them", (member) => member.load && `${number(member.load.writes_per_s)}/s`],
  ["client reads", "Reads that clients sent to this node in the last second", (member) => member.load && `${number(member.load.reads_per_s)}/s`],
  ["keys", "Keys in this node's copy of the data", ({ node }) => number(node.keys)],
  ["data size", "Size of all keys and their history on disk", ({ node }) => bytes(node.db_bytes)],
  ["log size", "Size of the log on disk, including preallocated space", ({ node }) => bytes(node.log_bytes)],
  ["disk free", "Free space on the disk with this node's data", ({ node }) => node.free_bytes && bytes(node.free_bytes)],
  ["memory", "Memory used by the node's process", ({ node }) => node.memory_bytes && bytes(node.memory_bytes)],
];

function card({ id }) {
  return h(
    "li",
    { class: "card member", id: `member-${id}`, tabIndex: -1 },
    h("header", {}, h("h2", {}), h("span", { class: "badge" }), h("span", { class: "soft" })),
    h("div", { class: "faults" }),
    h("div", { class: "strip", role: "img" }, h("div", { class: "older", title: "Earlier terms" }), h("div", { class: "terms" }), h("div", { class: "marks" })),
    h("p", { class: "indexes soft", title: "Committed: a majority has the entry on disk. Applied: it is part of this node's data. Snapshot: the data is on disk, so the entry can be purged" }),
    h("dl", {}, FIGURES.map(([name, title]) => h("div", { title }, h("dt", {}, name), h("dd", {})))),
    h("p", { class: "notes" }),
  );
}

function update(element, member, app, report) {
  const [header, faults, strip, indexes, figures, notes] = element.children;
  const [name, badge, detail] = header.children;
  const age = member.age_ms === null ? null : member.age_ms + app.age();
  const isOld = age === null || age > OLD_MS;
  const { node } = member;
  put(element, "class", `card member ${member.role}${isOld ? " stale" : ""}`);
  say(name, member.name || member.id);
  put(badge, "class", `badge ${member.health}`);
  say(badge, word(member));
  say(detail, [member.zone, node && node.version + (isOld ? "" : `, up ${span(node.uptime_ms)}`)].filter(Boolean).join(" · "));
  say(notes, remarks(member, report, age, app.lesson.fault(member)));
  app.lesson.update(faults, member, report);
  strip.hidden = indexes.hidden = figures.hidden = !node;
  if (!node) return;
  log(strip, indexes, member, report);
  FIGURES.forEach(([, , figure], at) => say(figures.children[at].lastChild, figure(member) ?? "–"));
}

/** `healthy`, or `unreachable for 34 s` */
export const health = (member) => (HEALTH[member.health] || member.health) + (member.silent_for_ms ? ` for ${silence(member)}` : "");

/** `34 s`, or `at least 34 s` if nobody knows since when */
const silence = (member) => (member.silent_for_at_least ? "at least " : "") + span(member.silent_for_ms);

function remarks(member, report, age, fault) {
  const notes = fault ? [fault] : [];
  if (member.health === "silent") {
    const since = member.silent_for_ms ? ` for ${silence(member)}` : "";
    notes.push(member.id === report.reported_by ? `The leader has not heard from it${since}.` : `Unreachable${since}.`);
  }
  if (member.health === "stalled") notes.push("It responds, but stores no new entries.");
  if (member.node && age > OLD_MS) notes.push(`Last updated ${ago(age)}.`);
  if (member.next && !member.next.startsWith("stays")) notes.push(`It ${member.next}.`);
  if (member.voted_for_leader !== null && member.role !== "leader") {
    const leader = nameOf(report, report.leader);
    notes.push(member.voted_for_leader ? `Voted for ${leader}.` : `${leader} did not need its vote: a majority is enough.`);
  }
  return notes.join(" ");
}

const MARKS = { snapshot: "Snapshot", committed: "Committed", applied: "Applied" };

/** The log as a strip, on the same scale for all members. Each term has its name and a calm colour, so that it does not look like a full disk. */
function log(strip, indexes, member, report) {
  const logs = report.members.flatMap(({ node }) => (node ? [node.log] : []));
  const first = Math.min(...logs.map((one) => one.first));
  const last = Math.max(...logs.map((one) => one.last), first + 1);
  const place = (index) => `${Math.max(0, ((index - first) / (last - first)) * 100)}%`;
  const { log } = member.node;
  const [older, terms, marks] = strip.children;
  // Nodes only report their latest terms.
  const oldest = log.terms[0]?.from ?? log.last;
  older.style.right = `calc(100% - ${place(oldest)})`;
  older.style.width = `calc(${place(oldest)} - ${place(log.first)})`;
  keep(terms, log.terms, (term) => term.term, (term) => h("span", {}, h("small", {}, number(term.term)), h("small", {}, "term ")), (element, term) => {
    const next = log.terms.find((other) => other.term > term.term)?.from ?? log.last;
    put(element, "class", `term-${term.term % 4}`);
    element.style.right = `calc(100% - ${place(next)})`;
    element.style.width = `calc(${place(next)} - ${place(term.from)})`;
    put(element, "title", `Term ${number(term.term)}, from entry ${number(term.from)}`);
  });
  keep(marks, Object.keys(MARKS), (mark) => mark, (mark) => h("span", { class: mark }), (element, mark) => {
    element.hidden = !log[mark];
    element.style.left = place(log[mark]);
    put(element, "title", `${MARKS[mark]} up to entry ${number(log[mark])}`);
  });
  const snapshot = log.snapshot ? `snapshot ${number(log.snapshot)}` : "no snapshot yet";
  const text = `Log: entries ${number(log.first)} to ${number(log.last)} · committed ${number(log.committed)} · applied ${number(log.applied)} · ${snapshot}`;
  say(indexes, text);
  put(strip, "aria-label", text);
}

// --- Lists -----------------------------------------------------------------------------------------------------------

const entry = (event) =>
  h(
    "li",
    { "data-kind": event.kind },
    h("span", {}, grouped(event.text)),
    h("time", { dateTime: new Date(event.at_unix_ms).toISOString(), title: clockTime(event.at_unix_ms) }),
  );
