// The frame of the console: pages, the stream of reports, login, and the lock in front of changes.

import { allowLogin, completeLogin, events, isAboutLogin, isLoggedIn, isUnknown, logOut, onLogin, reason, request, setReadOnly } from "./api.js";
import { RECENT_MS } from "./charts.js";
import { setClusterTime } from "./clock.js";
import { h, keep, put, say, sentence, timeOfDay } from "./dom.js";
import { guardFocus } from "./focus.js";
import * as backups from "./backups.js";
import * as clients from "./clients.js";
import * as cluster from "./cluster.js";
import * as holders from "./holders.js";
import * as keys from "./keys.js";
import * as lesson from "./lesson.js";
import * as members from "./members.js";
import * as services from "./services.js";
import * as users from "./users.js";
import { abortWhenHidden, untilVisible } from "./visibility.js";

const PAGES = [
  ["", "Cluster", cluster],
  ["keys", "Keys", keys],
  ["leases", "Leases & locks", holders],
  ["services", "Services", services],
  ["clients", "Clients", clients],
  ["members", "Members", members],
  ["users", "Users", users],
  ["backups", "Backups", backups],
];
/** Pause before the stream of reports is opened again. */
const RETRY_MS = 250;
/** A node sends a line four times a second. After this long without one, it may hang, and a balancer can find another node. */
const SILENT_MS = 800;
/** A balancer may choose that node again. After this many attempts, the connection is probably just slow, so each waits twice as long. */
const QUICK_ATTEMPTS = 3;
const SILENT_MS_MAX = 10_000;
/** Without a report for this long, the figures are old. */
const OLD_MS = 3000;
/** How long the page waits for another node's answer before it shows a report without a leader. */
const ELSEWHERE_MS = 500;
/** Nodes notice the same event within this time. */
const SAME_MS = 5000;
/** Number of events in the timeline. */
const EVENTS_MAX = 100;

const find = (id) => document.getElementById(id);

/** What the pages share. */
const app = {
  /** The latest report, when it arrived, and when the latest one with a leader did. */
  report: null,
  at: 0,
  ledAt: 0,
  /** Load of the whole cluster in the last reports. */
  history: [],
  /** Whether changes are allowed. */
  isUnlocked: false,
  lesson: lesson.start(() => refresh()),
  ask,
  attempt,
  unlock,
  /** The age of the report in milliseconds. */
  age: () => performance.now() - app.at,
};

let page = null;

function refresh() {
  try {
    if (app.report) page?.update?.(app);
    app.lesson?.draw?.();
  } catch (error) {
    // A mistake on one page must not end the stream of reports.
    console.error(error);
  }
  frame();
}

// --- Reports ---------------------------------------------------------------------------------------------------------

async function follow() {
  for (let attempts = 0; ; attempts++) {
    await untilVisible();
    const ending = abortWhenHidden();
    let watchdog;
    const heard = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => ending.abort(), Math.min(SILENT_MS * 2 ** Math.max(0, attempts - QUICK_ATTEMPTS), SILENT_MS_MAX));
    };
    heard();
    try {
      for await (const report of events("/v1/cluster/events", ending.signal, { heard })) {
        // The node may be cut off, and a balancer connect the page to one that still reaches the others.
        if (report.leader === null && (await isLedElsewhere())) break;
        const hasRecovered = report.leader !== null && !app.report?.leader;
        take(report);
        attempts = 0;
        if (hasRecovered && (await completeLogin())) break;
      }
      app.problem = "The node has closed the connection.";
    } catch (error) {
      app.problem = isAboutLogin(error) ? "Log in to see the cluster." : ending.signal.aborted ? null : sentence(reason(error));
      if (isAboutLogin(error)) await new Promise((done) => ((enter.onclick = done), (enter.hidden = false), frame()));
      allowLogin();
    }
    clearTimeout(watchdog);
    frame();
    if (!ending.signal.aborted) await new Promise((done) => setTimeout(done, RETRY_MS));
    ending.abort();
  }
}

const isLedElsewhere = () =>
  request("GET", "/v1/cluster", { signal: AbortSignal.timeout(ELSEWHERE_MS) }).then((response) => response.json()).then((report) => report.leader !== null, () => false);

function take(report) {
  const isWelcome = !enter.hidden;
  enter.hidden = true;
  app.report = merged(report);
  app.at = performance.now();
  setClusterTime(report.at_unix_ms);
  if (report.leader !== null) app.ledAt = app.at;
  app.problem = null;
  const load = report.members.filter((member) => member.load && member.age_ms < OLD_MS).map((member) => member.load);
  const sum = (field) => load.reduce((total, of) => total + of[field], 0);
  const worst = (field) => Math.max(0, ...load.map((of) => of[field] ?? 0));
  // A node that was just asked for reports needs two of them to measure anything.
  if (load.length) {
    app.history.push({
      at: report.at_unix_ms,
      writes: sum("writes_per_s"),
      reads: sum("reads_per_s"),
      write_us: worst("write_p99_us"),
      read_us: worst("read_p99_us"),
    });
  }
  app.history = app.history.filter((one) => one.at <= report.at_unix_ms && report.at_unix_ms - one.at < RECENT_MS);
  // Somebody has logged in. Until now, the page could only say that this is needed.
  if (isWelcome) open();
  refresh();
}

/** Adds events that only a node knew which has died since, and what the visitor did to the nodes of a demo. */
function merged(report) {
  const known = app.report?.timeline ?? [];
  report.timeline.push(...(app.lesson.demo?.timeline ?? []));
  const isSame = (old, event) => event.text === old.text && Math.abs(event.at_unix_ms - old.at_unix_ms) < SAME_MS;
  const isNew = (old) => !report.timeline.some((event) => isSame(old, event));
  const timeline = [...report.timeline, ...known.filter(isNew)];
  return { ...report, timeline: timeline.sort((a, b) => b.at_unix_ms - a.at_unix_ms).slice(0, EVENTS_MAX) };
}

// --- Frame -----------------------------------------------------------------------------------------------------------

function open() {
  // The link that skips to the content.
  if (location.hash === "#main" && page) return find("main").focus();
  // The address of a demo, opened in this tab.
  if (/^#demo=\d+\.\w+$/.test(location.hash)) return location.reload();
  allowLogin();
  const [name = "", ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  const [, title, module] = PAGES.find(([path]) => path === name) ?? PAGES[0];
  if (page?.module === module && page.go) return page.go(rest.join("/"));
  page?.leave?.();
  const root = find("main");
  root.replaceChildren();
  document.title = `${title} · Quorate`;
  page = { module, ...module.open(root, app, rest.join("/")) };
  for (const tab of find("tabs").children) put(tab, "aria-current", tab.dataset.path === name ? "page" : null);
  refresh();
}

const lock = h("button", { class: "quiet", type: "button", onclick: () => (app.isUnlocked ? setLock(true) : unlock()) });
const enter = h("button", { type: "button", hidden: true }, "Log in");
const leave = h("button", { class: "quiet", type: "button", onclick: () => (logOut(), location.reload()) }, "Log out");

function setLock(isLocked) {
  app.isUnlocked = !isLocked;
  setReadOnly(isLocked);
  refresh();
}

/** Asks once before the first change. Resolves to whether changes are allowed. */
async function unlock() {
  if (app.isUnlocked) return true;
  const text = "You can then edit keys, members and users. Each change still needs confirmation.";
  const isSure = await ask("Allow changes?", text, [], "Allow changes");
  if (isSure) setLock(false);
  return isSure !== null;
}

function frame() {
  say(lock, app.isUnlocked ? "Disable editing" : "Enable editing");
  put(lock, "title", app.isUnlocked ? "Make the page read-only again" : "The page is read-only: allow changes");
  leave.hidden = !isLoggedIn();
  const isOld = app.at > 0 && app.age() > OLD_MS;
  document.body.classList.toggle("old", isOld);
  // The first page says more about this. On the others, requests wait for a leader for some seconds before they fail.
  find("leaderless").hidden = isOld || app.report?.leader !== null || page?.module === cluster;
  say(find("leaderless"), `${app.report?.summary}. Until there is a leader, nothing can be changed, and this page may be empty or out of date.`);
  const banner = find("banner");
  banner.hidden = !isOld && !(app.problem && !app.report);
  if (banner.hidden) return;
  const since = app.at ? ` Last updated at ${timeOfDay(app.report.at_unix_ms)}.` : "";
  if (!banner.firstChild) banner.append(h("span", {}), h("span", { class: "others" }));
  const [text, others] = banner.children;
  const next = enter.hidden ? " Retrying." : "";
  say(text, `${app.problem ?? "The node is not responding."}${next}${since} `);
  const nodes = (app.report?.members ?? []).filter(({ client_urls: [url] }) => url && !url.startsWith(location.origin));
  const link = (member) => h("a", { href: `${member.client_urls[0]}/console/` }, `Open on ${member.name}`);
  keep(others, nodes, (member) => member.id, link, () => {});
}

// --- Dialogs ---------------------------------------------------------------------------------------------------------

let last = Promise.resolve();

/**
 * Shows a form and resolves to its values, or to null if it is closed. A field is `[name, label, properties]`, and each of its
 * `options` a text or `[value, text]`. If another form is open, this one waits.
 */
function ask(...form) {
  last = last.then(() => show(...form));
  return last;
}

function show(title, text, fields, button) {
  const dialog = find("dialog");
  const inputs = fields.map(([name, label, { options, ...properties } = {}]) => {
    const field = options
      ? h("select", { name, ...properties }, options.map((option) => [option].flat()).map(([value, text = value]) => h("option", { value }, text)))
      : h(properties.rows ? "textarea" : "input", { name, autocomplete: "off", spellcheck: false, ...properties });
    return h("label", {}, label, field);
  });
  const form = h(
    "form",
    { method: "dialog" },
    h("h2", { id: "dialog-title" }, title),
    ...[text].flat().map((part, at) => (typeof part === "string" ? h("p", at === 0 ? { id: "dialog-text" } : {}, part) : part)),
    inputs,
    h(
      "div",
      { class: "buttons" },
      button !== "Close" && h("button", { type: "button", class: "quiet", onclick: () => dialog.close() }, "Cancel"),
      h("button", {}, button),
    ),
  );
  dialog.replaceChildren(form);
  return new Promise((done) => {
    let answer = null;
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      answer = Object.fromEntries(new FormData(form));
      dialog.close();
    });
    dialog.addEventListener("close", () => done(answer), { once: true });
    dialog.showModal();
    // Browsers choose the first button, which may be the one that copies a command.
    form.querySelector("input, select, textarea, .buttons > :last-child").focus();
  });
}

/** Makes a change, and shows why it failed. Resolves to whether it was made. */
async function attempt(change) {
  allowLogin();
  try {
    await change();
    return true;
  } catch (error) {
    const text = reason(error);
    const hint = "The change may have been applied, or may still be, even if the page does not show it yet. An edit or deletion of a single key is safe to repeat. Any other change can arrive late, and undo a later one.";
    await ask(isUnknown(error) ? "The outcome is unknown" : "The change failed", isUnknown(error) ? [text, hint] : text, [], "Close");
    return false;
  }
}

onLogin((message) =>
  ask("Log in", message, [["name", "User", { required: true, autocomplete: "username" }], ["password", "Password", { type: "password", autocomplete: "current-password" }]], "Log in"),
);

// The address does not change if this is the current page. Then it is loaded again.
const reload = ({ target }) => target.hash === location.hash && open();
find("tabs").append(...PAGES.map(([path, title]) => h("a", { href: `#/${path}`, "data-path": path, onclick: reload }, title)));
find("tools").append(enter, leave, lock);
guardFocus(find("main"), find("dialog"));
addEventListener("hashchange", open);
// Ages grow between two reports.
setInterval(refresh, 1000);
open();
follow();
