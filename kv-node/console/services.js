// The services that are announced in the store. A node never contacts an announced address, so
// their health comes from the balancer that serves this page.
//
// `h` creates an HTML element, `say` sets its text, and `put` sets an attribute. `keep` maintains
// one child element for each item of a list. `span` formats a duration. An instance's `tag` is the
// hash of its key, by which the balancer reports its health.

import { readableRanges, toJson } from "./access.js";
import { folderOf, link } from "./address.js";
import { groupByService, PREFIX } from "./announcements.js";
import { decodeBytes, encode, encodeBytes, etcd, isDenied, leaseId, prefixEnd, reason, request } from "./api.js";
import { command, empty, h, keep, number, put, say, span } from "./dom.js";
import { visible } from "./text.js";

/** Interval at which the page asks for changes. */
const REFRESH_MS = 2000;
/** Number of keys that are read, and how many of them at a time. */
const KEYS_MAX = 2000;
const PAGE_SIZE = 100;
/** No further page is read once the values are this long in base64: 6 MiB. */
const BASE64_CHARS_MAX = 8 << 20;
/**
 * Number of leases whose time is read in one round. Each takes a request, so only those in the
 * window are read.
 */
const LEASES_MAX = 50;
/** Number of instances of a service that are shown before somebody asks for all. */
const INSTANCES_SHOWN = 10;
/** Number of paths of a service, of rejected keys, and of characters of a text that are shown. */
const PATHS_MAX = 12;
const REJECTED_MAX = 50;
const CHARS_MAX = 200;

const COLUMNS = ["Instance", "Address", "Protocol", "Health path", "Lease", "Health"];
const ANNOUNCE = "quorate announce NAME --address URL --path /x -- COMMAND";
const CHECKED = "Health, as seen by this balancer. It checks only the instances that it routes to. For details, run ";
const UNCHECKED = "Only a balancer checks the health of instances. Open this page through one, or run ";
const RESTRICTED = `You may not read all of ${PREFIX}, so there may be other services.`;

const displayText = (text) => visible(text.length > CHARS_MAX ? `${text.slice(0, CHARS_MAX)}…` : text);
const formatCount = (count, what) => `${number(count)} ${what}${count === 1 ? "" : "s"}`;

// --- Reading -------------------------------------------------------------------------------------

const rangeOf = (prefix) => ({ key: encode(prefix), range_end: prefixEnd(prefix) });

/** The first keys in some ranges, all at one revision, and the `count` of all of them. */
async function readRanges(ranges) {
  const list = { ranges, kvs: [], count: 0, revision: 0 };
  let length = 0;
  const isFull = () => list.kvs.length >= KEYS_MAX || length >= BASE64_CHARS_MAX;

  for (const range of ranges) {
    const readPage = (key) => etcd("kv/range", { ...range, key, limit: PAGE_SIZE, revision: list.revision, count_only: isFull() });
    let page = await readPage(range.key);
    list.count += Number(page.count ?? 0);
    list.revision ||= Number(page.header.revision);

    while (page.kvs) {
      list.kvs.push(...page.kvs);
      length += page.kvs.reduce((sum, { value = "" }) => sum + value.length, 0);
      if (!page.more || isFull()) break;
      page = await readPage(encodeBytes([...decodeBytes(page.kvs.at(-1).key), 0]));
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
async function isCurrent({ ranges, count, revision }) {
  const answers = await Promise.all(ranges.map((range) => etcd("kv/range", { ...range, min_mod_revision: revision + 1, limit: 1, keys_only: true })));
  const total = answers.reduce((sum, since) => sum + Number(since.count ?? 0), 0);
  // `kvs` reveals writes, and `count`, which ignores the filter, reveals deletions. After a
  // restore, the revision may be an earlier one.
  return total === count && answers.every((since) => !since.kvs && Number(since.header.revision) >= revision);
}

/** Whether a cell is in the window, or less than one window height below it. */
function isInView(cell) {
  const { top, bottom } = cell.getBoundingClientRect();
  return bottom > 0 && top < 2 * innerHeight;
}

async function fetchTimeLeft(ID) {
  const { TTL = 0, grantedTTL } = await etcd("lease/timetolive", { ID });
  return [ID, TTL < 0 ? "expired" : `${span(TTL * 1000)} of ${span(grantedTTL * 1000)} left`];
}

/**
 * The time left of the leases in the window, by ID. It is not counted down: short leases, which are
 * renewed all the time, would seem to end.
 */
async function leasesInView(root) {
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
function healthLabel(states, tag) {
  if (!states) return ["unknown", "soft"];
  const own = states[tag];
  if (!own) return ["not checked", "soft"];
  return [own.join(", "), own.every((state) => state === "up") ? "good" : own.includes("down") ? "bad" : "warn"];
}

// --- Rows ----------------------------------------------------------------------------------------

const keyLink = ({ key }, text) => h("a", { href: link(folderOf(key), key), title: displayText(key) }, displayText(text));

function instanceRow(instance) {
  const { name, address, protocol, health, lease, warnings, tag } = instance;
  const cells = [
    keyLink(instance, name),
    // Not a link: anybody who may announce a service chooses it.
    h("code", {}, displayText(address)),
    protocol,
    health ? h("code", {}, displayText(health)) : h("span", { class: "soft" }, "default"),
    lease
      ? h("span", { "data-lease": lease, title: `Lease ${leaseId(lease)}` })
      : h("span", { class: "warn", title: "Nothing removes this key when the instance stops." }, "none, never expires"),
    h("strong", { "data-tag": tag }),
  ];

  const notes = warnings.map((text) => h("p", { class: "warn" }, visible(text)));
  return h("li", { class: "instance" }, cells.map((cell, at) => h("span", { "data-title": COLUMNS[at] }, cell)), notes);
}

function serviceRow({ name }) {
  const row = h(
    "tr",
    {},
    h("td", {}, h("a", { href: link(`${PREFIX}${name}/`), class: "service" }, displayText(name)), h("p", { class: "soft" })),
    h("td", {}, h("ul", { class: "paths" }), h("p", { class: "soft" })),
    h("td", {}, h("ul", { class: "instances" }), h("p", { class: "warn" }, "No instance is announced."), h("button", { type: "button", class: "quiet" })),
  );
  row.querySelector("button").addEventListener("click", () => {
    row.isOpen = !row.isOpen;
    updateService(row, row.service);
  });
  return row;
}

function updateService(row, service) {
  const { reservation, instances, paths } = (row.service = service);
  const [[, count], [pathList, aboutPaths], [instanceList, none, more]] = [...row.children].map((cell) => cell.children);
  say(count, formatCount(instances.length, "instance"));

  const pathRow = ({ path, isReserved }) => h("li", {}, h("code", {}, displayText(path)), isReserved ? [" ", keyLink(reservation, "reserved")] : []);
  keep(pathList, paths.slice(0, PATHS_MAX), ({ path, isReserved }) => `${isReserved} ${path}`, pathRow, () => {});
  say(aboutPaths, paths.length > PATHS_MAX ? `and ${number(paths.length - PATHS_MAX)} more` : paths.length ? "" : "no path");

  keep(instanceList, row.isOpen ? instances : instances.slice(0, INSTANCES_SHOWN), ({ id }) => id, instanceRow, () => {});
  none.hidden = instances.length > 0;
  more.hidden = instances.length <= INSTANCES_SHOWN;
  say(more, row.isOpen ? "Show fewer" : `Show all ${number(instances.length)}`);
}

const rejectedRow = (one) => h("li", {}, keyLink(one, one.key), h("span", {}, displayText(one.error)));

// --- The page ------------------------------------------------------------------------------------

function createLayout(root, search) {
  const parts = {
    summary: h("p", { class: "soft" }, "Loading …"),
    problem: h("p", { class: "bad", role: "status", hidden: true }),
    source: h("span", {}),
    partial: h("p", { class: "warn", hidden: true }),
    restricted: h("p", { class: "soft" }),
    rows: h("tbody", {}),
    aboutRejected: h("span", { class: "soft" }),
    rejectedRows: h("ul", { class: "plain" }),
    begin: h("div", { class: "card", hidden: true }, empty("No service is announced", ["This starts a program and announces it while it runs: ", command(ANNOUNCE)])),
  };

  const titles = h("tr", {}, h("th", {}, "Service"), h("th", {}, "Paths"), h("th", {}, h("div", { class: "instance" }, COLUMNS.map((title) => h("span", {}, title)))));
  parts.table = h("section", { class: "card services", hidden: true }, h("table", {}, h("thead", {}, titles), parts.rows));
  parts.rejected = h("section", { class: "card rejected", hidden: true }, h("h2", {}, "Rejected announcements ", parts.aboutRejected), parts.rejectedRows);
  parts.content = h("div", { class: "stack" }, parts.begin, parts.table, parts.rejected);

  root.append(
    h("header", { class: "state" }, h("h1", {}, "Services"), parts.summary),
    h("p", { class: "soft" }, parts.source, command("quorate services")),
    h("div", { class: "toolbar" }, search),
    parts.problem,
    parts.restricted,
    parts.partial,
    parts.content,
  );
  return parts;
}

function draw(parts, { prefix, kvs, count, isRestricted }) {
  const { services, rejected } = groupByService(kvs);
  const instances = services.reduce((sum, service) => sum + service.instances.length, 0);
  const others = rejected.length ? `, ${formatCount(rejected.length, "rejected announcement")}` : "";
  const isUnmatched = !count && prefix !== PREFIX && !isRestricted;
  say(parts.restricted, isRestricted ? RESTRICTED : "");
  say(parts.summary, isUnmatched ? `No key begins with ${displayText(prefix)}` : `${formatCount(services.length, "service")} with ${formatCount(instances, "instance")}${others}`);
  say(parts.partial, `This page shows the first ${number(kvs.length)} of ${number(count)} keys. Search for a service to see the others.`);
  parts.partial.hidden = kvs.length === count;

  parts.begin.hidden = isRestricted || services.length > 0 || prefix !== PREFIX || kvs.length < count;
  parts.table.hidden = !services.length;
  keep(parts.rows, services, ({ name }) => name, serviceRow, updateService);

  parts.rejected.hidden = !rejected.length;
  say(parts.aboutRejected, rejected.length > REJECTED_MAX ? `the first ${REJECTED_MAX} of ${number(rejected.length)}` : String(rejected.length));
  keep(parts.rejectedRows, rejected.slice(0, REJECTED_MAX), ({ id }) => id, rejectedRow, () => {});
}

export function open(root) {
  /** Ends the pause between two rounds. */
  let wake = () => {};
  const search = h("input", { type: "search", placeholder: "Search by prefix", "aria-label": "Search by prefix", oninput: () => wake() });
  const parts = createLayout(root, search);
  let [list, leases, isOpen] = [null, new Map(), true];
  /** The health by tag. Null if no balancer serves the page, and undefined while it is unknown. */
  let states;

  /** Some people type the whole key. */
  const searchedPrefix = () => PREFIX + search.value.trim().replace(/^services\//, "");

  async function load(prefix) {
    if (list?.prefix !== prefix || !(await isCurrent(list))) draw(parts, (list = await readPrefix(prefix)));
    drawLeases();
    if (states !== null) states = await fetchHealth();
    leases = await leasesInView(parts.rows);
  }

  function drawHealth() {
    say(parts.source, states ? CHECKED : UNCHECKED);
    for (const cell of parts.rows.querySelectorAll("[data-tag]")) {
      const [text, tone] = healthLabel(states, cell.dataset.tag);
      say(cell, text);
      put(cell, "class", tone);
    }
  }

  function drawLeases() {
    for (const cell of parts.rows.querySelectorAll("[data-lease]")) say(cell, leases.get(cell.dataset.lease) ?? "held");
  }

  async function refresh(prefix) {
    let problem = null;
    try {
      await load(prefix);
    } catch (error) {
      problem = reason(error);
      // Forget the lease times and the health, which cannot be kept current. Null stays null, so
      // that a missing balancer is not asked again.
      leases = new Map();
      states &&= undefined;
      // The last list stays on the page as stale, unless it is forbidden or for another search.
      if (isDenied(error) || list?.prefix !== prefix) list = null;
    }

    say(parts.problem, problem ?? "");
    parts.problem.hidden = !problem;
    parts.summary.hidden = parts.content.hidden = !list;
    parts.partial.hidden ||= !list;
    put(parts.content, "class", problem ? "stack stale" : "stack");
    drawLeases();
    drawHealth();
  }

  async function refreshPeriodically() {
    while (isOpen) {
      const prefix = searchedPrefix();
      if (!document.hidden) await refresh(prefix);
      // Skip the pause if the search has changed during this round.
      if (prefix === searchedPrefix() && isOpen) await new Promise((done) => setTimeout((wake = done), REFRESH_MS));
    }
  }

  refreshPeriodically();
  return { leave: () => (isOpen = false) };
}
