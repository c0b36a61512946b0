// Earlier revisions of a key, and keys that were deleted. Both are kept until they are compacted.

import { decodeBytes, encodeBytes, etcd, nameOf, reason, Refused, request, stream, text, visible } from "./api.js";
import { difference } from "./diff.js";
import { h, number, put, say } from "./dom.js";

/** Number of revisions that are shown at a time. */
const REVISIONS = 10;
/** Number of revisions in which deletions are first searched for. Each further search covers ten times as many. */
const SEARCHED = 1_000_000;
/** A search that has found more deletions than this may leave out earlier ones. One request can delete more keys, and all of them are returned. */
const DELETIONS = 50_000;
/** How often a search is repeated while the node is behind. */
const ATTEMPTS_MAX = 10;
/** Pause before it is repeated. */
const AGAIN_MS = 300;

/** How old revisions are, as far as the node knows. Older releases lack this. */
export const ages = () => request("GET", "/v1/cluster/revisions").then((response) => response.json(), () => []);

/** Between which times something happened that came with one of the revisions from `from` to `to`. */
export function between(from, to, ages) {
  const times = (known) => known.map(({ age_ms }) => Date.now() - age_ms);
  return {
    after: Math.max(-Infinity, ...times(ages.filter(({ revision }) => revision < from))),
    before: Math.min(Date.now(), ...times(ages.filter(({ revision }) => revision >= to))),
  };
}

const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });

/** When a revision was written, as exactly as the node knows it. */
function written(revision, ages) {
  if (!ages.length) return "";
  const { after, before } = between(revision, revision, ages);
  return after === -Infinity ? `before ${clock.format(before)}` : clock.formatRange(after, before);
}

/**
 * The latest deletions in a range of keys from revision `start` on and before revision `end`, in their order. If `start` is compacted,
 * resolves to the compacted revision instead. If `range` requests previous values, `created` tells when the deleted key was written first.
 */
export async function deleted(range, start, end, signal) {
  for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
    const result = await search(range, start, end, signal);
    // Behind a balancer, this can be another node than the one that returned the latest revision.
    if (result.compacted || result.reached >= end - 1) return result;
    await new Promise((done) => setTimeout(done, AGAIN_MS));
  }
  throw new Refused(503, { message: "The node has not received the latest changes yet." });
}

/** Searches once. `reached` is the latest revision that the node has. */
async function search(range, start, end, signal) {
  // The node reports its progress once it has sent everything that has happened.
  const messages = [{ create_request: { ...range, start_revision: start, filters: ["NOPUT"] } }, { progress_request: {} }];
  let found = [];
  for await (const answer of stream("watch", messages, signal)) {
    if (answer.compact_revision) return { compacted: Number(answer.compact_revision) };
    if (answer.canceled) throw new Refused(403, { message: answer.cancel_reason });
    for (const { kv, prev_kv } of answer.events ?? []) {
      const deletion = { key: decodeBytes(kv.key), revision: Number(kv.mod_revision), created: Number(prev_kv?.create_revision) };
      if (deletion.revision < end) found.push(deletion);
    }
    // Only whole revisions are left out, because the next search ends before the first one that is returned.
    const first = found.length > 2 * DELETIONS ? found.at(-DELETIONS).revision : 0;
    if (first) found = found.filter(({ revision }) => revision >= first);
    if (answer.watch_id === "-1") return { found, reached: Number(answer.header.revision) };
  }
  throw new Error("the node has ended the watch");
}

/**
 * Searches for deletions, the latest first. Only a watch returns them, and the node then reads all writes since its start. So each call
 * of `next` goes back by a limited number of revisions.
 */
function deletions(range, signal) {
  const search = { next, from: Infinity, compacted: 0, isOver: false };
  let reach = SEARCHED;
  async function next() {
    const { header } = await etcd("kv/range", { key: range.key, count_only: true });
    const end = Math.min(search.from, Number(header.revision) + 1);
    let start = Math.max(1, end - reach);
    let { found, compacted } = await deleted(range, start, end, signal);
    while (compacted) {
      search.compacted = start = compacted;
      ({ found, compacted } = await deleted(range, start, end, signal));
    }
    reach *= 10;
    const isWhole = found.length < DELETIONS;
    search.from = isWhole ? start : found[0].revision;
    search.isOver = isWhole && (start === 1 || start === search.compacted);
    return found.reverse();
  }
  return search;
}

/** How far back a search has gone. */
function reached({ from, compacted, isOver }) {
  if (!isOver) return `Nothing else since revision ${number(from)}.`;
  return compacted ? `Revisions before ${number(compacted)} have been compacted.` : "There is nothing older.";
}

/** A button that loads more, and what it says about the result. `load` resolves to a text, and to whether there is more. */
function loader(title, load) {
  const note = h("p", { class: "soft", role: "status" });
  const button = h("button", { type: "button", class: "quiet", onclick: press }, title);
  async function press() {
    button.disabled = true;
    say(note, "Loading …");
    try {
      const [remark, hasMore] = await load();
      say(note, remark);
      button.hidden = !hasMore;
    } catch (error) {
      // Something else is about to be shown here.
      if (error.name === "AbortError") return;
      say(note, reason(error));
    }
    button.disabled = false;
  }
  return { press, elements: [note, button] };
}

/** What a revision has done to the key. */
const WORDS = { 0: "deleted", 1: "created" };

/**
 * The history of a key, with what each revision has changed, and its deletions. `newest` is its current revision, or null if it does not
 * exist. `read(key, revision)` returns an earlier one. `signal` ends the search for deletions.
 */
export function history(key, newest, read, signal) {
  const list = h("ol", { class: "revisions" });
  const about = h("p", { class: "soft", hidden: true }, "Times are not stored. Since its start, a node remembers roughly when each revision was written.");
  const past = deletions({ key: encodeBytes(key) }, signal);
  let found = [];
  /** The revision to show next; null if it can only be a deletion. */
  let next = newest;
  let oldest = Infinity;
  /** What the oldest shown revision has done. */
  let word = null;

  async function deletion() {
    if (!found.length && !past.isOver) found = await past.next();
    // The key may have been deleted since it was read.
    found = found.filter(({ revision }) => revision < oldest);
    const latest = found.shift();
    return latest ? { revision: latest.revision, version: 0, value: null } : null;
  }

  async function load() {
    const known = await ages();
    about.hidden = !known.length;
    for (let count = 0; count < REVISIONS; count++) {
      next ??= await deletion();
      if (!next) return [reached(past), !past.isOver];
      const { revision, version, value } = next;
      if (version === 0 && word) say(word, "created again");
      const own = h("span", {}, WORDS[version] ?? "changed");
      const title = [h("h3", {}, `Revision ${number(revision)}: `, own), h("p", { class: "soft" }, written(revision, known))];
      let before = null;
      try {
        if (version !== 1) before = await read(key, revision - 1);
      } catch (error) {
        if (error.status !== 410) throw error;
        list.append(h("li", {}, title));
        return ["The revisions before it have been compacted.", false];
      }
      list.append(h("li", {}, title, difference(before && text(before.value), value && text(value))));
      [oldest, next, word] = [revision, before, own];
    }
    return ["", true];
  }

  const { press, elements } = loader("Show earlier revisions", load);
  // There is nothing else to see.
  if (!newest) press();
  return h("section", {}, h("h3", {}, "History"), about, list, elements);
}

/**
 * The deleted keys in a range, as a tree below `folder` like the existing keys: programs may have deleted thousands in a folder.
 * `choose(key)` shows one, and `signal` ends the search.
 */
export function bin(range, folder, choose, signal) {
  const list = h("ul", { class: "tree" });
  const past = deletions(range, signal);
  const known = new Map();
  const opened = new Set();

  async function load() {
    for (const { key, revision } of await past.next()) {
      const id = encodeBytes(key);
      if (!known.has(id)) known.set(id, { key, revision, name: nameOf(key) });
    }
    list.replaceChildren(...rows([...known.values()], folder));
    put(list, "data-empty", "No deletions found.");
    return [reached(past), !past.isOver];
  }

  /** The rows of a folder: its subfolders, and the keys that are in none. */
  function rows(keys, folder) {
    const places = new Map();
    for (const one of keys) {
      const subfolder = one.name.slice(0, one.name.indexOf("/", folder.length) + 1);
      const place = subfolder || one;
      if (!places.has(place)) places.set(place, []);
      places.get(place).push(one);
    }
    return [...places].map(([place, inside]) => h("li", {}, place === inside[0] ? single(place, folder) : several(place, inside, folder)));
  }

  function single({ key, name, revision }, folder) {
    const when = h("span", { class: "soft" }, ` deleted at revision ${number(revision)}`);
    return h("button", { type: "button", onclick: () => choose(key) }, visible(name.slice(folder.length)) || "(empty name)", when);
  }

  /** A subfolder, which is filled when it is opened. */
  function several(path, keys, folder) {
    const count = h("span", { class: "soft" }, ` ${number(keys.length)} deleted ${keys.length === 1 ? "key" : "keys"}`);
    const list = h("ul", { class: "tree" });
    const details = h("details", { ontoggle: toggle, open: opened.has(path) }, h("summary", {}, visible(path.slice(folder.length)), count), list);
    function toggle() {
      details.open ? opened.add(path) : opened.delete(path);
      if (details.open && !list.firstChild) list.append(...rows(keys, path));
    }
    return details;
  }

  const { press, elements } = loader("Search further back", load);
  press();
  return h("section", {}, h("h3", {}, "Deleted keys"), h("p", { class: "soft" }, "Choose one to see its last values. Some may exist again."), list, elements);
}
