// The services that are announced in the store. A node never contacts an announced address, so
// their health comes from the balancer that serves this page.
//
// An instance's `tag` is the hash of its key, by which the balancer reports its health.

import { readableRanges, toJson } from "./access.js";
import { folderOf, link } from "./address.js";
import { groupByService, PREFIX } from "./announcements.js";
import {
  decodeBytes as base64ToBytes,
  encode as textToBase64,
  encodeBytes as bytesToBase64,
  etcd as callEtcd,
  isDenied,
  leaseId as formatLeaseId,
  prefixEnd,
  reason as describeError,
  request,
} from "./api.js";
import {
  command as copyableCommand,
  empty as emptyState,
  h as htmlElement,
  keep as syncChildren,
  number as formatNumber,
  put as setAttribute,
  say as setText,
  span as formatTimeSpan,
} from "./dom.js";
// `visible` replaces invisible characters and invalid bytes with escape sequences.
import { visible } from "./text.js";

/** Interval at which the page asks for changes. */
const REFRESH_MS = 2000;
/** Number of keys that are read, and how many of them at a time. */
const KEYS_MAX = 2000;
const PAGE_SIZE = 100;
/** No further page is read once the values are this long in base64: 6 MiB. */
const BASE64_CHARS_MAX = 8 << 20;
/**
 * Number of leases whose time is read in one round. Each takes a request, so only those on
 * screen are read.
 */
const LEASES_MAX = 50;
/** Number of instances of a service that are shown before the user asks for all. */
const INSTANCES_SHOWN = 10;
/** Number of paths of a service, of rejected keys, and of characters of a text that are shown. */
const PATHS_MAX = 12;
const REJECTED_MAX = 50;
const CHARS_MAX = 200;

const COLUMNS = ["Instance", "Address", "Protocol", "Health path", "Lease", "Health"];
const ANNOUNCE_COMMAND = "quorate announce NAME --address URL --path /x -- COMMAND";
const HEALTH_SOURCE_TEXT = "Health, as seen by this balancer. It checks only the instances that it routes to. For details, run ";
const NO_BALANCER_TEXT = "Only a balancer checks the health of instances. Open this page through one, or run ";
const RESTRICTED_TEXT = `You may not read all of ${PREFIX}, so there may be other services.`;

const displayText = (text) => visible(text.length > CHARS_MAX ? `${text.slice(0, CHARS_MAX)}…` : text);
const formatCount = (count, what) => `${formatNumber(count)} ${what}${count === 1 ? "" : "s"}`;

// --- Reading -------------------------------------------------------------------------------------

const rangeOf = (prefix) => ({ key: textToBase64(prefix), range_end: prefixEnd(prefix) });

/** The first keys in some ranges, all at one revision, and the `count` of all of them. */
async function readRanges(ranges) {
  const list = { ranges, kvs: [], count: 0, revision: 0 };
  let base64Chars = 0;
  const isFull = () => list.kvs.length >= KEYS_MAX || base64Chars >= BASE64_CHARS_MAX;

  for (const range of ranges) {
    const readPage = (key) => callEtcd("kv/range", { ...range, key, limit: PAGE_SIZE, revision: list.revision, count_only: isFull() });
    let page = await readPage(range.key);
    list.count += Number(page.count ?? 0);
    list.revision ||= Number(page.header.revision);

    while (page.kvs) {
      list.kvs.push(...page.kvs);
      base64Chars += page.kvs.reduce((sum, { value = "" }) => sum + value.length, 0);
      if (!page.more || isFull()) break;
      // Appending a zero byte gives the smallest key after the last one.
      page = await readPage(bytesToBase64([...base64ToBytes(page.kvs.at(-1).key), 0]));
    }
  }
  return list;
}

/** The keys with a prefix, as far as the user may read them. */
async function readPrefix(prefix) {
  try {
    return { prefix, ...(await readRanges([rangeOf(prefix)])) };
  } catch (error) {
    if (!isDenied(error)) throw error;
    return { prefix, isRestricted: true, ...(await readRanges((await readableRanges(prefix)).map(toJson))) };
  }
}

/**
 * Whether nothing was written or deleted since a list was read. Unlike a watch, this takes none of
 * the browser's few connections.
 */
async function isListCurrent({ ranges, count, revision }) {
  const answers = await Promise.all(ranges.map((range) => callEtcd("kv/range", { ...range, min_mod_revision: revision + 1, limit: 1, keys_only: true })));
  const total = answers.reduce((sum, answer) => sum + Number(answer.count ?? 0), 0);
  // `kvs` reveals writes, and `count`, which ignores the filter, reveals deletions. After a
  // restore, the revision may be an earlier one.
  return total === count && answers.every((answer) => !answer.kvs && Number(answer.header.revision) >= revision);
}

/** Whether a cell is in the window, or less than one window height below it. */
function isInView(cell) {
  const { top, bottom } = cell.getBoundingClientRect();
  return bottom > 0 && top < 2 * innerHeight;
}

async function fetchTimeLeft(ID) {
  const { TTL = 0, grantedTTL } = await callEtcd("lease/timetolive", { ID });
  return [ID, TTL < 0 ? "expired" : `${formatTimeSpan(TTL * 1000)} of ${formatTimeSpan(grantedTTL * 1000)} left`];
}

/**
 * The remaining time of the leases on screen, by ID. The page does not count it down, because short
 * leases, which are renewed all the time, would seem to end.
 */
async function fetchVisibleLeaseTimes(root) {
  const ids = new Set([...root.querySelectorAll("[data-lease]")].filter(isInView).map((cell) => cell.dataset.lease));
  return new Map(await Promise.all([...ids].slice(0, LEASES_MAX).map(fetchTimeLeft)));
}

/** The states of the instances by their tags, or null if no balancer serves this page. */
async function fetchHealth() {
  try {
    return (await (await request("GET", "/v1/balancer/health")).json()).instances;
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** The text and the class of an instance's health. */
function healthLabel(healthByTag, tag) {
  if (!healthByTag) return ["unknown", "soft"];
  const instanceStates = healthByTag[tag];
  if (!instanceStates) return ["not checked", "soft"];

  const text = instanceStates.join(", ");
  if (instanceStates.every((state) => state === "up")) return [text, "good"];
  return [text, instanceStates.includes("down") ? "bad" : "warn"];
}

// --- Rows ----------------------------------------------------------------------------------------

/** For rows that never change: a changed item has another key, and so gets a new row. */
const skipUpdate = () => {};

const keyLink = ({ key }, text) => htmlElement("a", { href: link(folderOf(key), key), title: displayText(key) }, displayText(text));

function instanceRow(instance) {
  const { name, address, protocol, health, lease, warnings, tag } = instance;
  const cells = [
    keyLink(instance, name),
    // The address is untrusted input from the announcing client, so it is not a link.
    htmlElement("code", {}, displayText(address)),
    protocol,
    health ? htmlElement("code", {}, displayText(health)) : htmlElement("span", { class: "soft" }, "default"),
    lease
      ? htmlElement("span", { "data-lease": lease, title: `Lease ${formatLeaseId(lease)}` })
      : htmlElement("span", { class: "warn", title: "Nothing removes this key when the instance stops." }, "none, never expires"),
    htmlElement("strong", { "data-tag": tag }),
  ];

  const notes = warnings.map((text) => htmlElement("p", { class: "warn" }, visible(text)));
  return htmlElement("li", { class: "instance" }, cells.map((cell, column) => htmlElement("span", { "data-title": COLUMNS[column] }, cell)), notes);
}

function serviceRow({ name }) {
  const row = htmlElement(
    "tr",
    {},
    htmlElement("td", {}, htmlElement("a", { href: link(`${PREFIX}${name}/`), class: "service" }, displayText(name)), htmlElement("p", { class: "soft" })),
    htmlElement("td", {}, htmlElement("ul", { class: "paths" }), htmlElement("p", { class: "soft" })),
    htmlElement("td", {}, htmlElement("ul", { class: "instances" }), htmlElement("p", { class: "warn" }, "No instance is announced."), htmlElement("button", { type: "button", class: "quiet" })),
  );
  row.querySelector("button").addEventListener("click", () => {
    row.isExpanded = !row.isExpanded;
    updateService(row, row.service);
  });
  return row;
}

function updateService(row, service) {
  // A reservation is the key `services/NAME`, which reserves URL paths for the service.
  const { reservation, instances, paths } = (row.service = service);
  const [[_nameLink, countLine], [pathList, pathsNote], [instanceList, noInstanceNote, expandButton]] = [...row.children].map((cell) => cell.children);
  setText(countLine, formatCount(instances.length, "instance"));

  const pathRow = ({ path, isReserved }) => htmlElement("li", {}, htmlElement("code", {}, displayText(path)), isReserved ? [" ", keyLink(reservation, "reserved")] : []);
  syncChildren(pathList, paths.slice(0, PATHS_MAX), ({ path, isReserved }) => `${isReserved} ${path}`, pathRow, skipUpdate);
  setText(pathsNote, paths.length > PATHS_MAX ? `and ${formatNumber(paths.length - PATHS_MAX)} more` : paths.length ? "" : "no path");

  syncChildren(instanceList, row.isExpanded ? instances : instances.slice(0, INSTANCES_SHOWN), ({ id }) => id, instanceRow, skipUpdate);
  noInstanceNote.hidden = instances.length > 0;
  expandButton.hidden = instances.length <= INSTANCES_SHOWN;
  setText(expandButton, row.isExpanded ? "Show fewer" : `Show all ${formatNumber(instances.length)}`);
}

const rejectedRow = (entry) => htmlElement("li", {}, keyLink(entry, entry.key), htmlElement("span", {}, displayText(entry.error)));

// --- The page ------------------------------------------------------------------------------------

function createLayout(root, search) {
  const parts = {
    summary: htmlElement("p", { class: "soft" }, "Loading …"),
    problem: htmlElement("p", { class: "bad", role: "status", hidden: true }),
    healthSource: htmlElement("span", {}),
    truncationNote: htmlElement("p", { class: "warn", hidden: true }),
    restrictionNote: htmlElement("p", { class: "soft" }),
    rows: htmlElement("tbody", {}),
    rejectedCount: htmlElement("span", { class: "soft" }),
    rejectedRows: htmlElement("ul", { class: "plain" }),
    gettingStarted: htmlElement("div", { class: "card", hidden: true }, emptyState("No service is announced", ["This starts a program and announces it while it runs: ", copyableCommand(ANNOUNCE_COMMAND)])),
  };

  const titles = htmlElement("tr", {}, htmlElement("th", {}, "Service"), htmlElement("th", {}, "Paths"), htmlElement("th", {}, htmlElement("div", { class: "instance" }, COLUMNS.map((title) => htmlElement("span", {}, title)))));
  parts.table = htmlElement("section", { class: "card services", hidden: true }, htmlElement("table", {}, htmlElement("thead", {}, titles), parts.rows));
  parts.rejected = htmlElement("section", { class: "card rejected", hidden: true }, htmlElement("h2", {}, "Rejected announcements ", parts.rejectedCount), parts.rejectedRows);
  parts.content = htmlElement("div", { class: "stack" }, parts.gettingStarted, parts.table, parts.rejected);

  root.append(
    htmlElement("header", { class: "state" }, htmlElement("h1", {}, "Services"), parts.summary),
    htmlElement("p", { class: "soft" }, parts.healthSource, copyableCommand("quorate services")),
    htmlElement("div", { class: "toolbar" }, search),
    parts.problem,
    parts.restrictionNote,
    parts.truncationNote,
    parts.content,
  );
  return parts;
}

function draw(parts, { prefix, kvs, count, isRestricted }) {
  const { services, rejected } = groupByService(kvs);
  const instanceCount = services.reduce((sum, service) => sum + service.instances.length, 0);
  const rejectedText = rejected.length ? `, ${formatCount(rejected.length, "rejected announcement")}` : "";
  const searchFoundNothing = !count && prefix !== PREFIX && !isRestricted;
  setText(parts.restrictionNote, isRestricted ? RESTRICTED_TEXT : "");
  setText(parts.summary, searchFoundNothing ? `No key begins with ${displayText(prefix)}` : `${formatCount(services.length, "service")} with ${formatCount(instanceCount, "instance")}${rejectedText}`);
  setText(parts.truncationNote, `This page shows the first ${formatNumber(kvs.length)} of ${formatNumber(count)} keys. Search for a service to see the others.`);
  parts.truncationNote.hidden = kvs.length === count;

  parts.gettingStarted.hidden = isRestricted || services.length > 0 || prefix !== PREFIX || kvs.length < count;
  parts.table.hidden = !services.length;
  syncChildren(parts.rows, services, ({ name }) => name, serviceRow, updateService);

  parts.rejected.hidden = !rejected.length;
  setText(parts.rejectedCount, rejected.length > REJECTED_MAX ? `the first ${REJECTED_MAX} of ${formatNumber(rejected.length)}` : String(rejected.length));
  syncChildren(parts.rejectedRows, rejected.slice(0, REJECTED_MAX), ({ id }) => id, rejectedRow, skipUpdate);
}

export function open(root) {
  /** Ends the pause between two rounds. */
  let endPause = () => {};
  const search = htmlElement("input", { type: "search", placeholder: "Search by prefix", "aria-label": "Search by prefix", oninput: () => endPause() });
  const parts = createLayout(root, search);
  let list = null;
  let leaseTimes = new Map();
  let isPageOpen = true;
  /** The health by tag. Null if no balancer serves the page, and undefined while it is unknown. */
  let healthByTag;

  /** Accepts a search with or without the leading `services/`. */
  const searchedPrefix = () => PREFIX + search.value.trim().replace(/^services\//, "");

  async function load(prefix) {
    if (list?.prefix !== prefix || !(await isListCurrent(list))) draw(parts, (list = await readPrefix(prefix)));
    drawLeases();
    if (healthByTag !== null) healthByTag = await fetchHealth();
    leaseTimes = await fetchVisibleLeaseTimes(parts.rows);
  }

  function drawHealth() {
    setText(parts.healthSource, healthByTag ? HEALTH_SOURCE_TEXT : NO_BALANCER_TEXT);
    for (const cell of parts.rows.querySelectorAll("[data-tag]")) {
      const [text, cssClass] = healthLabel(healthByTag, cell.dataset.tag);
      setText(cell, text);
      setAttribute(cell, "class", cssClass);
    }
  }

  function drawLeases() {
    for (const cell of parts.rows.querySelectorAll("[data-lease]")) setText(cell, leaseTimes.get(cell.dataset.lease) ?? "held");
  }

  async function refresh(prefix) {
    let problem = null;
    try {
      await load(prefix);
    } catch (error) {
      problem = describeError(error);
      // Forget the lease times and the health, which cannot be kept current. Null stays null, so
      // that a missing balancer is not asked again.
      leaseTimes = new Map();
      healthByTag &&= undefined;
      // The last list stays on the page as stale, unless it is forbidden or for another search.
      if (isDenied(error) || list?.prefix !== prefix) list = null;
    }

    setText(parts.problem, problem ?? "");
    parts.problem.hidden = !problem;
    parts.summary.hidden = parts.content.hidden = !list;
    parts.truncationNote.hidden ||= !list;
    setAttribute(parts.content, "class", problem ? "stack stale" : "stack");
    drawLeases();
    drawHealth();
  }

  async function refreshPeriodically() {
    while (isPageOpen) {
      const prefix = searchedPrefix();
      if (!document.hidden) await refresh(prefix);
      // Skip the pause if the search has changed during this round.
      if (prefix === searchedPrefix() && isPageOpen) await new Promise((done) => setTimeout((endPause = done), REFRESH_MS));
    }
  }

  refreshPeriodically();
  return { leave: () => (isPageOpen = false) };
}
