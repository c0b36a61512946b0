// Leases, and the locks and elections that are built on them.

import { LEASED_KEYS_MAX, readableLeases } from "./access.js";
import { decodeBytes, encode, etcd, isDenied, leaseId, prefixEnd, reason, userName } from "./api.js";
import { checkerSwitch, isLeaseShown } from "./checker.js";
import { command, empty, h, keep, number, put, say, span } from "./dom.js";
import { oneTabStop } from "./focus.js";
import { ages, between, deleted, writer } from "./history.js";
import { matches, omitted, row, searchField, table } from "./table.js";
import { fromBytes, visible } from "./text.js";
import { untilVisible } from "./visibility.js";

/** Interval at which the page is loaded again. */
const REFRESH_MS = 3000;
/** Number of leases that are listed. Of the others, as many are searched for locks at a time. */
const LEASES_MAX = 200;
/** Number of locks and elections that are shown. Each takes a request. */
const QUEUES_MAX = 50;
/** Number of entries of a queue that are shown. */
const QUEUE_MAX = 100;
/** Number of revisions in which the page searches for the moment when an entry became the first. */
const SEARCHED = 100_000;
/** Times that are known this exactly need no "at least". */
const EXACT_MS = 3000;
const COLUMNS = ["Lease", "Time left", "Keys"];

const hex = (id) => BigInt(id).toString(16);
/** The name of the lock or election in whose queue a key is, or null. Such keys end with the ID of their lease, as etcd's clients create them. */
const queueOf = (key, lease) => (key.endsWith(`/${hex(lease)}`) ? key.slice(0, key.lastIndexOf("/")) : null);
/** The time until a moment. */
const left = (ends) => span(Math.max(0, ends - performance.now()));

/** A lease with the names of its keys, and when it ends unless it is renewed. */
async function details(ID, readable) {
  // Asking for the keys fails if one is forbidden, so a restricted user brings the readable ones.
  const { TTL = 0, keys = readable ?? [], grantedTTL } = await etcd("lease/timetolive", { ID, keys: !readable });
  return { ID, grantedTTL, isOver: Number(TTL) < 0, ends: performance.now() + TTL * 1000, keys: keys.map((key) => fromBytes(decodeBytes(key))) };
}

function aboutRestriction({ isComplete }) {
  if (!userName()) return "Listing leases requires permission to read all their keys.";
  return `Only the leases of ${isComplete ? "keys" : `the first ${number(LEASED_KEYS_MAX)} keys`} that you may read are shown.`;
}

export function open(root, app) {
  const locks = h("div", { class: "stack", hidden: true });
  const leases = oneTabStop(h("tbody", {}));
  const count = h("span", { class: "soft" }, "loading …");
  const [moreQueues, moreLeases] = [h("p", { class: "soft" }), h("p", { class: "soft", role: "status" })];
  const filter = searchField("Search by lock name or lease ID", () => wake());
  const partial = h("p", { class: "soft" });
  const restricted = h("p", { class: "soft" });
  const problem = h("p", { class: "bad", role: "status", hidden: true });
  const none = h("div", { class: "card", hidden: true }, empty("No locks are held", ["To try it: ", command("quorate lock backup sleep 60")]));
  const content = h(
    "div",
    { class: "stack" },
    none,
    locks,
    moreQueues,
    h("section", { class: "card leases" }, h("h2", {}, "Leases ", count), table(COLUMNS, leases), moreLeases),
  );
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Leases, locks and elections")),
    h("p", { class: "soft" }, "Clients coordinate through locks and elections, which are separate from the cluster's own leader election. The first client in a queue is the holder. When a lease expires, its keys are deleted, so a crashed client cannot keep a lock."),
    h("div", { class: "toolbar" }, filter, checkerSwitch(() => (names.clear(), wake()))),
    restricted,
    partial,
    problem,
    content,
  );
  /** What was loaded last: the listed leases, and the queues, each with its name. */
  let [listed, queues] = [[], []];
  /** The names of the locks and elections that were found, each with one of its leases, and the leases in which none has been searched for yet. */
  const names = new Map();
  let unsearched = [];
  let isSearched = false;
  /** Since when each entry is at its place: between which revisions, and between which times. */
  const places = new Map();
  let searches = Promise.resolve();
  let isOpen = true;
  /** Ends the pause between two loads. */
  let wake = () => {};
  const leaving = new AbortController();
  /** What a restricted user may read, and the refused queues. Asking again would flood the audit log. */
  let readable = null;
  const denied = new Set();
  const detailsOf = (ID) => details(ID, readable && (readable.keys.get(ID) ?? []));

  async function leaseIds() {
    try {
      if (!readable) return ((await etcd("lease/leases")).leases ?? []).map(({ ID }) => ID);
    } catch (error) {
      if (!isDenied(error)) throw error;
    }

    readable = await readableLeases();
    say(restricted, aboutRestriction(readable));
    return [...readable.keys.keys()];
  }

  async function load() {
    // The API lists them by their ends, which change with every renewal. Rows must not move under the pointer.
    const ids = (await leaseIds()).filter(isLeaseShown).sort();
    const wanted = ids.filter((ID) => matches(filter, [leaseId(ID)]));
    const first = new Set(wanted.slice(0, LEASES_MAX));
    const found = await Promise.all([...first].map(detailsOf));
    if (!isOpen) return;
    listed = found.filter((lease) => !lease.isOver);
    say(count, number(ids.length));
    put(moreLeases, "aria-live", filter.value ? "polite" : "off");
    say(moreLeases, omitted(readable ? "leases to show" : "leases", ids.length, wanted.length, first.size));
    note(listed);
    forget(new Set(ids));
    await loadQueues();
    draw();
    await search(ids.filter((ID) => !first.has(ID)));
  }

  /** Notes the names of locks and elections. */
  function note(found) {
    const queues = found.flatMap(({ ID, keys }) => keys.map((key) => [queueOf(key, ID), ID]));
    for (const [name, ID] of queues) if (name !== null && !denied.has(name)) names.set(name, ID);
  }

  /** Queues that are not shown are not loaded, so only the end of a lease tells that one may be gone. If not, it is found again. */
  function forget(alive) {
    for (const [name, ID] of names) if (!alive.has(ID) && !queues.some(([shown]) => shown === name)) names.delete(name);
  }

  /** Searches the next part of the leases that are not listed. They can get a lock later, so all are searched again and again. */
  async function search(others) {
    if (!unsearched.length) unsearched = others;
    note(await Promise.all(unsearched.slice(0, LEASES_MAX).map(detailsOf)));
    unsearched = unsearched.slice(LEASES_MAX);
    isSearched ||= !unsearched.length;
    say(partial, isSearched ? "" : `Searching for more locks and elections: ${number(unsearched.length)} leases remaining.`);
  }

  function create({ ID }) {
    const id = leaseId(ID);
    const revoke = async () => {
      if (!(await app.unlock())) return;
      const text = ["All keys attached to the lease are deleted immediately.", command(`quorate lease revoke ${id}`)];
      if (await app.ask(`Revoke lease ${id}?`, text, [], "Revoke")) await app.attempt(() => etcd("lease/revoke", { ID }));
    };
    const button = h("button", { type: "button", class: "quiet danger", "aria-label": `Revoke lease ${id}`, onclick: revoke }, "Revoke");
    const element = row(COLUMNS, button);
    element.firstChild.append(h("code", {}, id));
    return element;
  }

  function update({ children }, { ID, ends, grantedTTL, keys }) {
    say(children[1], `${left(ends)} of ${span(grantedTTL * 1000)}`);
    // The lease is already in the first column.
    const shown = keys.slice(0, 3).map((key) => (queueOf(key, ID) === null ? key : `${queueOf(key, ID)} (lock or election)`));
    say(children[2], visible(shown.join(", ")) + (keys.length > 3 ? ` and ${number(keys.length - 3)} more` : ""));
  }

  async function loadQueues() {
    const ends = new Map(listed.map((lease) => [lease.ID, lease.ends]));
    const wanted = [...names.keys()].filter((name) => matches(filter, [name])).sort();
    const first = wanted.slice(0, QUEUES_MAX);
    say(moreQueues, names.size ? omitted("locks and elections", names.size, wanted.length, first.length) : "");
    const all = await Promise.all(first.map(async (name) => [name, await entries(name, ends)]));
    const known = all.length ? await ages() : [];
    if (!isOpen) return;
    const current = new Set(all.flatMap(([name, waiting]) => waiting.map((one, at) => date(name, one, at === 0, known))));
    for (const id of places.keys()) if (!current.has(id)) places.delete(id);
    for (const [name, waiting] of all) if (!waiting.length) names.delete(name);
    queues = all.filter(([, waiting]) => waiting.length).sort();
  }

  /** A whole queue, the first one first. It may contain leases whose details were not loaded. */
  async function entries(name, ends) {
    const prefix = `${name}/`;
    const order = { sort_target: "CREATE", sort_order: "ASCEND", limit: QUEUE_MAX };
    const skip = (error) => {
      if (!isDenied(error)) throw error;
      denied.add(name);
      return {};
    };
    const { kvs = [], header } = await etcd("kv/range", { key: encode(prefix), range_end: prefixEnd(prefix), serializable: true, ...order }).catch(skip);
    return kvs
      .filter((kv) => kv.lease && fromBytes(decodeBytes(kv.key)) === prefix + hex(kv.lease))
      .map((kv) => ({ key: fromBytes(decodeBytes(kv.key)), value: fromBytes(decodeBytes(kv.value)), id: leaseId(kv.lease), ends: ends.get(kv.lease), revision: Number(kv.create_revision), latest: Number(header.revision) }));
  }

  /** A client that unlocks and locks again with the same lease has the same key, but another revision. */
  const placeOf = (name, one, isFirst) => `${name}/${one.id}/${one.revision} ${isFirst}`;

  /** Finds out since when an entry is at its place, and adds this to it. Behind a balancer, each answer can come from another node, so all are combined. */
  function date(name, one, isFirst, known) {
    const id = placeOf(name, one, isFirst);
    if (!places.has(id)) {
      const place = { from: one.revision, to: isFirst ? one.latest : one.revision, after: -Infinity, before: performance.now() };
      places.set(id, place);
      // Without it, the lease stands for the holder.
      if (isFirst) searches = searches.then(async () => isOpen && (place.writer = await writer(one.key, one.revision))).catch(() => {});
      // One after the other, because each keeps the node busy.
      if (isFirst && one.latest - one.revision < SEARCHED) searches = searches.then(() => isOpen && succeed(name, one, place)).catch(() => places.delete(id));
    }
    const place = (one.place = places.get(id));
    const { after, before } = between(place.from, place.to, known);
    place.after = Math.max(place.after, after);
    place.before = Math.min(place.before, before);
    return id;
  }

  /** An entry is the first since the last one before it was deleted, or since it was written. */
  async function succeed(name, one, place) {
    const prefix = `${name}/`;
    const range = { key: encode(prefix), range_end: prefixEnd(prefix), prev_kv: true };
    const end = one.latest + 1;
    let start = one.revision;
    let { found, compacted } = await deleted(range, start, end, leaving.signal);
    if (compacted) ({ found } = await deleted(range, (start = compacted), end, leaving.signal));
    const isBefore = ({ key, created }) => created < one.revision && /^[0-9a-f]+$/.test(fromBytes(key).slice(prefix.length));
    const gone = found.findLast(isBefore)?.revision;
    [place.from, place.to] = [gone ?? one.revision, gone ?? start];
  }

  /** Shows what was loaded. Called every second, because the times change. */
  function draw() {
    // Without a quorum, nobody knows how long leases last.
    if (!problem.hidden) return;
    // A lock can be released while its queue is loaded, but the list below still shows it.
    const isListed = listed.some(({ ID, keys }) => keys.some((key) => queueOf(key, ID) !== null));
    none.hidden = names.size > 0 || isListed || !isSearched || readable !== null;
    locks.hidden = !queues.length;
    keep(leases, listed, (lease) => lease.ID, create, update);
    const card = ([name]) => h("section", { class: "card" }, h("h2", { class: "exact" }, visible(name)), h("ol", { class: "queue" }));
    const entry = () => h("li", {}, h("strong", { class: "exact" }), " ", h("span", {}), h("span", { class: "soft" }));
    keep(locks, queues, ([name]) => name, card, (element, [, waiting]) =>
      keep(element.lastChild, waiting, (one) => `${one.id} ${one.revision}`, entry, (item, one) => describe(item, one, waiting.indexOf(one))),
    );
  }

  function describe(item, one, at) {
    const { after, before } = one.place;
    const passed = Math.max(1000, performance.now() - before);
    const since = (before - after <= Math.max(EXACT_MS, passed / 8) ? "" : "at least ") + span(passed);
    const [holder, state, lease] = item.children;
    put(item, "class", at === 0 ? "holder" : "");
    // Only elections ask for a value. `quorate lock` and etcd's clients write none for a lock, but the history has the author of its key.
    const name = visible(one.value) || one.place.writer;
    say(holder, name || `Lease ${one.id}`);
    const place = at === 1 ? "next" : `number ${at} in the queue`;
    say(state, at === 0 ? `has held it for ${since}` : `has waited for ${since}, ${place}`);
    say(lease, [one.value && one.place.writer && ` · ${one.place.writer}`, name && ` · lease ${one.id}`, one.ends !== undefined && ` · expires in ${left(one.ends)} unless renewed`].filter(Boolean).join(""));
  }

  async function repeat() {
    while (isOpen) {
      await untilVisible();
      const searched = filter.value;
      try {
        await load();
        problem.hidden = true;
        draw();
      } catch (error) {
        say(problem, reason(error));
        if (!listed.length) say(count, "");
        problem.hidden = false;
      }
      put(content, "class", problem.hidden ? "stack" : "stack stale");
      if (filter.value === searched) await new Promise((done) => setTimeout((wake = done), REFRESH_MS));
    }
  }
  repeat();
  return { update: draw, leave: () => ((isOpen = false), leaving.abort()) };
}
