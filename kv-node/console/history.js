// Who changed a key or a folder and when, and keys that were deleted. All of that is kept until it is compacted.

import { bytesOf, decodeBytes, encode, encodeBytes, etcd, percentEncoded, reason, Refused, request, stream } from "./api.js";
import { checkerExclusion, checkerSwitch } from "./checker.js";
import { clockTime, h, keyCount, number, put, say, setBusy } from "./dom.js";
import { oneTabStop } from "./focus.js";
import { compared, moment, MOMENTS, scope, titleOf, unreadMoment } from "./restore.js";
import { fromBytes, toBytes, visible } from "./text.js";

/** Number of revisions that are shown at a time. */
const REVISIONS = 10;
/** Number of keys that the history of a folder names for each revision. */
const NAMED = 3;
/** Number of deleted keys and folders that are shown at a time. */
const ROWS = 200;
/** Number of revisions in which deletions are first searched for. Each further search covers ten times as many. */
const SEARCHED = 1_000_000;
/** A search that has found more deletions than this may leave out earlier ones. One request can delete more keys, and all of them are returned. */
const DELETIONS = 50_000;
/** How often a search is repeated while the node is behind. */
const ATTEMPTS_MAX = 10;
/** Pause before it is repeated. */
const AGAIN_MS = 300;
const SLASH = 0x2f;

/** How old revisions are, as far as the node knows. Older releases lack this. */
export const ages = () => request("GET", "/v1/cluster/revisions").then((response) => response.json(), () => []);

/** Between which times something happened that came with one of the revisions from `from` to `to`. */
export function between(from, to, ages) {
  const times = (known) => known.map(({ age_ms }) => performance.now() - age_ms);
  return {
    after: Math.max(-Infinity, ...times(ages.filter(({ revision }) => revision < from))),
    before: Math.min(performance.now(), ...times(ages.filter(({ revision }) => revision >= to))),
  };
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
    // Revisions that a restore has skipped also count as compacted, but the history before them may still be there.
    if (compacted && start > 1) ({ found, compacted } = await deleted(range, (start = 1), end, signal));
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

const oldestKept = (compacted) => (compacted ? `Revisions before ${number(compacted)} have been compacted.` : "No earlier revisions.");

/** How far back a search has gone. */
function reached({ from, compacted, isOver }) {
  if (!isOver) return `Nothing else since revision ${number(from)}.`;
  return oldestKept(compacted);
}

/** A button that loads more, and what it says about the result. `load` resolves to a text, and to whether there is more. */
export function loader(title, load) {
  const note = h("p", { class: "soft", role: "status" });
  const button = h("button", { type: "button", class: "quiet", onclick: press }, title);
  async function press() {
    setBusy(button, true);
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
    setBusy(button, false);
  }
  return { press, elements: [note, button] };
}

const smallButton = (title, label, onclick) => h("button", { type: "button", class: "quiet small", "aria-label": label, onclick }, title);
const restoreButton = (what, onclick) => smallButton("Restore", `Restore ${what}`, onclick);

function authorOf({ kind, user, lease }) {
  if (lease) return `lease ${lease} expired`;
  return { client: visible(user ?? "anonymous"), node: "the cluster" }[kind] ?? kind;
}

/** Who has written a key at a revision, such as `ada from 10.0.0.9`, or null if that says nothing. */
export async function writer(key, revision) {
  const query = `key=${percentEncoded(toBytes(key))}&limit=1&until=${revision}&consistency=serializable`;
  const { author } = (await (await request("GET", `/v1/history?${query}`)).json()).revisions[0] ?? {};
  const parts = [author?.user, author?.address].filter(Boolean);
  return parts.length ? visible(parts.join(" from ")) : null;
}

/** When a revision was written and by whom, as parts of a paragraph. Only administrators get addresses. */
function written({ time, unix_ms, author, rewrite }) {
  if (!time) return ["Time and author unknown"];
  const addresses = Object.entries({ from: author.address, through: author.through !== author.address && author.through }).filter(([, address]) => address);
  return [
    h("time", { dateTime: time, title: time }, clockTime(unix_ms)),
    " · ",
    h("strong", { class: "author" }, authorOf(author)),
    ...addresses.map(([word, address]) => ` ${word} ${visible(address)}`),
    ...(rewrite ? [` · ${rewritten(rewrite)}`] : []),
  ];
}

/** Such as `undo of revision 1,433`. */
function rewritten({ action, revision, part_of }) {
  const source = revision ? ` ${action === "undo" ? "of" : "to"} revision ${number(revision)}` : "";
  return `${visible(action)}${source}${part_of ? ", in parts" : ""}`;
}

/** One revision of a history. */
const entry = (one, what, button, ...details) =>
  h("li", {}, h("header", {}, h("h3", {}, `Revision ${number(one.revision)}: `, what), button), h("p", { class: "soft" }, written(one)), ...details);

/** Loads the first page of a history, and further ones on request. `show(page)` returns false if older ones are of no use. */
function pages(title, query, until, show, signal) {
  const { press, elements } = loader(title, async () => {
    let page;
    try {
      page = await (await request("GET", `/v1/history?${query}&limit=${REVISIONS}${until ? `&until=${until}` : ""}`, { signal })).json();
    } catch (error) {
      if (error.status === 404) return ["This node runs an older release, which cannot show the history.", false];
      if (error.name === "bad_query") return [unreadMoment(error), false];
      throw error;
    }
    until = page.next;
    return show(page) !== false && until ? ["", true] : [oldestKept(page.compacted), false];
  });
  press();
  return elements;
}

const WORDS = { create: "created", update: "changed", delete: "deleted" };

/** The history of a key, with what each revision has changed. `restore(revision)` goes back to before a revision. */
export function history(key, restore, signal) {
  const list = h("ol", { class: "revisions" });
  /** The oldest revision that is shown, and the word for what it has done. */
  let newer = null;
  function show({ revisions }) {
    for (const one of revisions) {
      const { revision, changes: [change] } = one;
      const word = h("span", {}, WORDS[change.action]);
      if (one.deleted && newer) say(newer.word, "created again");
      // A value lasted until the next change. Its own revision may have been compacted.
      const replaced = newer?.revision;
      const button = !one.deleted && replaced && restoreButton(`revision ${number(revision)}`, () => restore(replaced));
      list.append(entry(one, word, button, compared(change)));
      newer = { revision, word };
    }
  }
  return h("section", {}, h("h3", {}, "History"), list, pages("Show earlier revisions", `${scope(key, false)}&values`, null, show, signal));
}

/**
 * The history of all keys with a prefix, as the parts of a card. `choose(key)` shows one of them, `undo(revision, written)` reverses a
 * revision, `restore()` asks how far to go back, and `remove()` asks whether to delete the keys.
 */
export function folderHistory(prefix, { choose, undo, restore, remove }, signal) {
  const until = h("input", { name: "until", autocomplete: "off", placeholder: MOMENTS });
  const shown = h("section", {});
  const folderLength = prefix.lastIndexOf(SLASH) + 1;

  function load() {
    const list = h("ol", { class: "revisions" });
    function show({ revisions, compacted, next }) {
      // Of older revisions, only some writes are left, so their numbers of keys would be wrong.
      list.append(...revisions.filter(({ revision }) => revision >= compacted).map((one) => row(one, one.revision > compacted)));
      return next >= compacted;
    }
    shown.replaceChildren(list, ...pages("Show earlier changes", `${scope(prefix, true)}&keys=${NAMED}${prefix.length ? "" : checkerExclusion()}`, moment(until.value), show, signal));
  }

  function row(one, canUndo) {
    const counts = Object.entries({ create: one.created, update: one.updated, delete: one.deleted }).filter(([, count]) => count);
    const what = h("span", { class: one.deleted ? "bad" : "" }, counts.map(([action, count]) => `${WORDS[action]} ${keyCount(count)}`).join(", "));
    const button = canUndo && smallButton("Undo", `Undo revision ${number(one.revision)}`, () => undo(one.revision, written(one)));
    const more = one.created + one.updated + one.deleted - one.changes.length;
    return entry(one, what, button, h("p", { class: "named" }, one.changes.map(named), more > 0 && h("span", { class: "soft" }, `and ${number(more)} more`)));
  }

  function named({ key: data, cut }) {
    const key = bytesOf(data);
    const name = visible(fromBytes(key.slice(folderLength))) || "(empty name)";
    return cut ? h("span", {}, `${name}…`) : h("button", { type: "button", onclick: () => choose(key) }, name);
  }

  load();
  const title = folderLength === prefix.length ? titleOf(prefix) : `${titleOf(prefix)}…`;
  const restoreToButton = h("button", { type: "button", class: "quiet", onclick: restore }, "Restore …");
  // Only a folder can be deleted: not all keys, and not those with a partly typed prefix.
  const removeButton = prefix.at(-1) === SLASH && h("button", { type: "button", class: "quiet danger", onclick: remove }, "Delete folder");
  return [
    h("header", { class: "wrapping" }, h("h2", {}, `History of ${title}`), h("div", { class: "buttons" }, restoreToButton, removeButton)),
    h("form", { class: "until", onsubmit: (event) => (event.preventDefault(), load()) }, h("label", {}, "Up to revision or time", until), h("button", { class: "quiet" }, "Show")),
    prefix.length ? "" : checkerSwitch(load),
    shown,
  ];
}

/**
 * The deleted keys in a range, as a tree below `folder` like the existing keys: programs may have deleted thousands in a folder.
 * `choose(key)` shows one, `review(prefix)` shows the history of a folder, `restore(what)` brings a key or a folder back, and `signal`
 * ends the search.
 */
export function bin(range, folder, { choose, review, restore }, signal) {
  const title = h("h3", {}, "Deleted keys");
  const header = h("header", {}, title);
  const list = oneTabStop(h("ul", { class: "tree" }));
  const past = deletions(range, signal);
  const known = new Map();
  const opened = new Set();

  async function load() {
    for (const { key, revision } of await past.next()) {
      const id = encodeBytes(key);
      if (!known.has(id)) known.set(id, { key, revision, name: fromBytes(key) });
    }
    const keys = [...known.values()];
    list.replaceChildren(...rows(keys, folder));
    // A search may cover only a part of the folder.
    if (folder && keys.length && range.key === encode(folder)) header.replaceChildren(title, folderButtons(folder, keys));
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
    return some([...places], ([place, inside]) => h("li", {}, place === inside[0] ? single(place, folder) : several(place, inside, folder)));
  }

  /** The first rows, and a button for the next ones. */
  function some(places, create) {
    const rest = places.slice(ROWS);
    function next() {
      const added = some(rest, create);
      more.replaceWith(...added);
      added[0].querySelector("summary, button").focus();
    }
    const more = h("li", {}, h("button", { type: "button", onclick: next }, `Show more (${number(rest.length)} not shown)`));
    return [...places.slice(0, ROWS).map(create), ...(rest.length ? [more] : [])];
  }

  /** `keys` are those below `path`, the latest deletion first. */
  function folderButtons(path, keys) {
    const [{ revision: last }] = keys;
    const prefix = toBytes(path);
    return h(
      "span",
      { class: "beside" },
      smallButton("History", `History of ${visible(path)}`, () => review(prefix)),
      restoreButton(visible(path), () => restore({ key: prefix, isPrefix: true, last, first: keys.at(-1).revision })),
    );
  }

  function single({ key, name, revision }, folder) {
    const when = h("span", { class: "soft" }, ` deleted at revision ${number(revision)}`);
    const show = h("button", { type: "button", "data-key": encodeBytes(key), onclick: () => choose(key) }, visible(name.slice(folder.length)) || "(empty name)", when);
    return [show, h("span", { class: "beside" }, restoreButton(visible(name), () => restore({ key, last: revision })))];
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
    return [details, folderButtons(path, keys)];
  }

  const { press, elements } = loader("Search further back", load);
  press();
  return h("section", { class: "bin" }, header, h("p", { class: "soft" }, "The history of a key or a folder shows who deleted it. Some of these keys may have been recreated."), list, elements);
}
