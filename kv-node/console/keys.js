// Keys as a tree, their values and revisions, and changes to them.

import { readableLevel, toJson } from "./access.js";
import { folderOf, link, parseAddress } from "./address.js";
import { decodeBytes, encode, encodeBytes, etcd, isDenied, isTemporary, leaseId, percentEncoded, prefixEnd, reason, Refused, request, stream } from "./api.js";
import { clusterTime } from "./clock.js";
import { difference } from "./diff.js";
import { bytes, command, empty, h, keep, number, put, say, span, timeOfDay } from "./dom.js";
import { focusOn, oneTabStop } from "./focus.js";
import { deleteFolder } from "./folder.js";
import { bin, folderHistory, history } from "./history.js";
import { matchingNames } from "./names.js";
import { restore, restoreToMoment, undo } from "./restore.js";
import { curl, curlEtcd, quorate } from "./shell.js";
import { fromBytes, INVISIBLE, toBytes, visible } from "./text.js";
import { editable, viewer } from "./value.js";
import { abortWhenHidden, untilVisible } from "./visibility.js";

/** Number of keys and folders that are loaded at a time. */
const PAGE = 200;
/** Maximum number that the API returns at a time. */
const PAGE_MAX = 1000;
/** Pause before the list is loaded again after a change, so that many changes cause one request. */
const REFRESH_MS = 300;
/** Pause before a broken watch is opened again. */
const RETRY_MS = 500;
/** Pause before a key that could not be read is read again. */
const AGAIN_MS = 2000;
/** Interval at which a lease, which its program may renew, is read again. */
const LEASE_MS = 3000;
/** Number of changes that are listed. */
const CHANGES_MAX = 20;

/** The path of a key in the REST API. */
const pathOf = (key) => `/v1/kv/${percentEncoded(key)}`;
const keyOf = (item) => (item.key === undefined ? decodeBytes(item.key_base64) : toBytes(item.key));

export function open(root, app, address) {
  const list = oneTabStop(h("ul", { class: "tree", "aria-label": "Keys", "data-empty": "Loading …" }));
  const crumbs = h("nav", { class: "crumbs", "aria-label": "Folder" });
  const more = h("button", { class: "quiet", type: "button", hidden: true, onclick: () => load(true) }, "Load more");
  const findButton = h("button", { class: "quiet", type: "button", hidden: true, onclick: findNames }, "Search anywhere in the names");
  /** The deleted keys, or the keys whose names contain the search text. */
  const results = h("div", {});
  const search = h("input", { type: "search", placeholder: "Search by prefix", "aria-label": "Search by prefix", oninput: later });
  const live = h("label", { class: "switch" }, h("input", { type: "checkbox", onchange: follow }), "Live");
  const detail = h("section", { class: "card detail", "aria-label": "Details" }, empty("No key selected", "Choose one to see its value and its history."));
  const changes = h("ol", { class: "changes", "aria-label": "Live changes", tabIndex: 0, hidden: true });
  const historyButton = h("button", { type: "button", class: "quiet", onclick: () => review(toBytes(prefixOfList())) }, "History");
  const deletedButton = h("button", { type: "button", class: "quiet", onclick: recall }, "Deleted keys");
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Keys")),
    h("div", { class: "toolbar" }, search, live, historyButton, deletedButton, h("button", { type: "button", onclick: create }, "New key")),
    h("div", { class: "columns keys" }, h("section", { class: "card" }, crumbs, list, h("div", { class: "buttons" }, more, findButton), results, changes), detail),
  );
  let folder = "";
  let cursor = null;
  let timer = null;
  let again = null;
  let watching = null;
  /** The prefix whose changes are followed. */
  let followed = null;
  let loading = 0;
  let selected = null;
  /** The prefix whose history is shown while no key is selected. */
  let reviewed = null;
  /** The search that fills `results`, and the prefix of the list when it began. */
  let searching = null;
  let searched = null;
  /** All loaded rows, and the prefix that they were loaded for. */
  let rows = [];
  let shown = null;
  /** Whether the list could not be loaded, but may be later. */
  let isIncomplete = false;
  /** The readable ranges of the shown prefix, if the user may not read all of it. */
  let readable = null;
  /** Counts changes of the address, so that a slow response does not undo a later one. */
  let visits = 0;

  /** A row of the list. A key can have the name of a folder. */
  const row = (kind, key, create) => ({ name: fromBytes(key), id: `${kind} ${encodeBytes(key)} in ${folder}`, create });

  function later() {
    timer ??= setTimeout(() => ((timer = null), load()), REFRESH_MS);
  }

  /** The prefix of the listed keys. Some people type the whole key. */
  const prefixOfList = () => (search.value.startsWith(folder) ? search.value : folder + search.value);

  /** Loads the folder, at least this part of it, or the next part. */
  async function load(isNext = false, least = PAGE) {
    const own = ++loading;
    const wanted = prefixOfList();
    if (wanted !== searched) forget();
    findButton.hidden = wanted === folder;
    // After a change, everything that was loaded is loaded again.
    const count = isNext || wanted !== shown ? PAGE : Math.max(least, rows.length);
    let page;
    try {
      page = await level(isNext ? shown : wanted, isNext, count);
    } catch (error) {
      if (own !== loading) return;
      // All parts show the same revision, which has been compacted since.
      if (isNext && error.status === 410) return load(false, rows.length + PAGE);
      isIncomplete = isTemporary(error);
      list.replaceChildren(h("li", { class: "bad" }, reason(error)));
      return;
    }
    // Another folder may have been opened in the meantime.
    if (own !== loading) return;
    const folders = page.prefixes.map((prefix) =>
      row("folder", keyOf(prefix), (path) => h("a", { href: link(path), class: "folder" }, visible(path.slice(folder.length)))),
    );
    const keys = page.items.map((item) => {
      const key = keyOf(item);
      return row("key", key, (name) => h("button", { type: "button", class: "key", "data-key": encodeBytes(key), onclick: () => choose(key) }, visible(name.slice(folder.length)) || "(empty name)"));
    });
    const found = [...folders, ...keys].sort((a, b) => (a.name < b.name ? -1 : 1));
    rows = isNext ? [...rows, ...found] : found;
    readable = page.ranges ?? null;
    historyButton.disabled = deletedButton.disabled = readable !== null;
    // Only once the list could be read, and not after each change: the node visits all keys with the prefix.
    if (!selected && (wanted !== shown || !reviewed)) showFolder(toBytes(wanted));
    if (!isNext) shown = wanted;
    if (live.firstChild.checked && followed !== prefixOfList()) follow({ target: live.firstChild });
    keep(list, rows, ({ id }) => id, ({ name, create }) => h("li", {}, create(name)), () => {});
    highlight();
    const none = wanted ? `No key begins with ${visible(wanted)}` : "There are no keys yet.";
    put(list, "data-empty", readable ? "Nothing to list here. Search for a prefix that you may read." : none);
    cursor = page.cursor;
    more.hidden = !page.more;
  }

  /** The first or the next keys and folders with a prefix, as far as the user may read them. */
  async function level(prefix, isNext, count) {
    // Each further refusal would be a line in the audit log.
    if (readable && prefix === shown) return readableLevel(prefix, isNext ? cursor : "", count);
    try {
      return await pages(isNext ? `cursor=${cursor}` : `prefix=${percentEncoded(toBytes(prefix))}`, count);
    } catch (error) {
      if (isNext || !isDenied(error)) throw error;
      return readableLevel(prefix, "", count);
    }
  }

  /** Keys and folders from a cursor or a prefix on. The API returns them in pages. */
  async function pages(from, count) {
    const found = { items: [], prefixes: [] };
    do {
      const limit = Math.min(count - found.items.length - found.prefixes.length, PAGE_MAX);
      const query = `limit=${limit}&keys_only=true&delimiter=/&${from}`;
      const page = await (await request("GET", `/v1/kv/?${query}`)).json();
      found.items.push(...page.items);
      found.prefixes.push(...page.prefixes);
      [found.cursor, found.more, from] = [page.cursor, page.more, `cursor=${page.cursor}`];
    } while (found.more && found.items.length + found.prefixes.length < count);
    return found;
  }

  function path() {
    const parts = folder.split(/(?<=\/)/).filter(Boolean);
    const links = parts.map((part, at) => h("a", { href: link(parts.slice(0, at + 1).join("")) }, visible(part)));
    crumbs.replaceChildren(h("a", { href: "#/keys" }, "all keys"), ...links.flatMap((part) => [" › ", part]));
  }

  const isListed = (name) => folderOf(name) === folder && rows.some((one) => one.name === name);

  function highlight() {
    const current = selected && encodeBytes(selected);
    for (const button of root.querySelectorAll("[data-key]")) put(button, "aria-current", button.dataset.key === current ? "true" : null);
  }

  /** Adds an entry to the browser's history, without loading the list again. */
  function visit(hash) {
    visits++;
    if (hash !== location.hash) window.history.pushState(null, "", hash);
  }

  async function show(key) {
    [selected, reviewed] = [key, null];
    highlight();
    await details(detail, key, app, load);
  }

  async function choose(key) {
    const name = fromBytes(key);
    visit(!search.value && name !== folder && isListed(name) ? link(name) : link(prefixOfList(), name));
    await show(key);
    reveal();
  }

  /** On a phone, the details are below the list. */
  function reveal() {
    detail.firstElementChild.scrollIntoView({ block: "nearest" });
    // A slow response must not interrupt somebody who has started to type.
    if (document.activeElement !== search) focusOn(detail.querySelector("h2") ?? detail);
  }

  function showFolder(prefix) {
    [selected, reviewed] = [null, prefix];
    highlight();
    if (readable) {
      opened?.abort();
      return detail.replaceChildren(empty("Only keys that you may read are listed", "Choose a key or a folder to see its history."));
    }
    const actions = {
      choose,
      undo: (revision, written) => reloadAfter(undo(app, revision, written)),
      restore: () => reloadAfter(restoreToMoment(app, prefix)),
      remove: () => reloadAfter(deleteFolder(app, prefix)),
    };
    detail.replaceChildren(...folderHistory(prefix, actions, openNext()));
  }

  function review(prefix) {
    if (selected) visit(link(folder));
    showFolder(prefix);
    reveal();
  }

  function beginSearch() {
    forget();
    searching = new AbortController();
    searched = prefixOfList();
  }

  function recall() {
    beginSearch();
    const parent = folderOf(searched);
    results.replaceChildren(bin(rangeOf(searched), parent, { choose, review, restore: (what) => reloadAfter(restore(app, what)) }, searching.signal));
  }

  function findNames() {
    beginSearch();
    results.replaceChildren(matchingNames(folder, searched.slice(folder.length), choose, searching.signal));
  }

  async function reloadAfter(isTried) {
    if (!(await isTried)) return;
    load();
    if (selected) show(selected);
    else if (reviewed) showFolder(reviewed);
  }

  function forget() {
    searching?.abort();
    results.replaceChildren();
  }

  async function follow(event) {
    watching?.abort();
    changes.hidden = !event.target.checked;
    if (!event.target.checked) return;
    // Only the list tells which keys the user may watch. `load` calls this again.
    followed = shown === prefixOfList() ? shown : null;
    if (followed === null) return changes.replaceChildren();
    watching = new AbortController();
    const requests = (readable?.map(toJson) ?? [rangeOf(followed)]).map((range) => ({ create_request: range }));
    changes.replaceChildren(h("li", { class: "soft" }, `Waiting for changes to ${followed ? `keys that begin with ${visible(followed)}` : "any key"} …`));
    const { signal } = watching;
    for (let isResumed = false; requests.length && !signal.aborted; isResumed = true) {
      await untilVisible();
      const connection = abortWhenHidden(signal);
      try {
        for await (const answer of stream("watch", requests, connection.signal)) {
          if (answer.canceled) throw new Refused(403, { message: answer.cancel_reason });
          // Changes may have been missed. The new watch reports all that follow this reload.
          if (answer.created && isResumed) (later(), showLater());
          for (const event of answer.events ?? []) note(event);
          if (answer.events) later();
        }
      } catch (error) {
        if (!isTemporary(error)) return changes.prepend(h("li", { class: "bad" }, error.message));
      } finally {
        connection.abort();
      }
      if (document.hidden && !signal.aborted) addChange(h("li", { class: "soft" }, "Changes are not listed while this tab is hidden."));
      // The node has stopped, the connection is lost, or the tab is hidden.
      await new Promise((done) => setTimeout(done, RETRY_MS));
    }
  }

  /** Reads the selected key again, once for many changes. */
  function showLater() {
    again ??= setTimeout(() => ((again = null), selected && show(selected)), REFRESH_MS);
  }

  /** @type {(item: HTMLElement) => void} */
  function addChange(item) {
    changes.prepend(item);
    if (changes.children.length > CHANGES_MAX) changes.lastChild.remove();
  }

  function note({ type, kv }) {
    const key = decodeBytes(kv.key);
    const what = type === "DELETE" ? "deleted " : "written ";
    addChange(h("li", {}, h("strong", {}, what), visible(fromBytes(key)), h("span", { class: "soft" }, ` revision ${number(Number(kv.mod_revision))}, seen at ${timeOfDay(clusterTime())}`)));
    if (selected && fromBytes(selected) === fromBytes(key)) showLater();
  }

  async function create() {
    if (!(await app.unlock())) return;
    // After a failure, the text is still there.
    const parent = folder;
    const start = visible(parent);
    let typed = { key: start, value: "" };
    for (let isWritten = false; !isWritten; ) {
      const fields = [["key", "Key", { required: true, value: typed.key }], ["value", "Value", { rows: 6, value: typed.value }]];
      typed = await app.ask("New key", "An existing key will not be overwritten.", fields, "Write");
      if (!typed) return;
      // The field has the folder's name with escapes, because it cannot hold every byte.
      const key = toBytes(typed.key.startsWith(start) ? parent + typed.key.slice(start.length) : typed.key);
      const write = () => replace(key, { revision: 0 }, typed.value.replaceAll("\r\n", "\n"));
      isWritten = await app.attempt(() => write().catch((error) => Promise.reject(error.status === 412 ? new Refused(412, { message: "This key already exists." }) : error)));
      if (!list.isConnected) continue;
      load();
      visit(link(prefixOfList(), fromBytes(key)));
      show(key);
    }
  }

  /** Called with every report. */
  function update() {
    if (!isIncomplete) return;
    isIncomplete = false;
    load();
    if (selected) show(selected);
  }

  async function go(next) {
    const own = ++visits;
    const { path: wanted, key } = parseAddress(next);
    folder = folderOf(wanted);
    const name = key || (wanted === folder ? null : wanted);
    selected = name && toBytes(name);
    search.value = key && wanted !== folder ? wanted : "";
    if (folder !== shown) {
      list.replaceChildren();
      put(list, "data-empty", "Loading …");
      more.hidden = true;
    }
    path();
    await load();
    if (own !== visits || !name) return;

    // The address may name a key beyond the first page, or only the beginning of keys.
    if (!key && !isListed(name) && !name.match(INVISIBLE)) {
      search.value = name;
      await load();
      if (own !== visits) return;
      if (rows.length && !isListed(name)) return showFolder(toBytes(name));
    }

    await show(toBytes(name));
    if (own !== visits) return;
    list.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest" });
    reveal();
  }

  function leave() {
    visits++;
    loading++;
    clearTimeout(timer);
    for (const one of [watching, searching, opened]) one?.abort();
  }

  go(address);
  return { go, update, leave };
}

/** All keys that begin with a text. */
const rangeOf = (prefix) => (prefix ? { key: encode(prefix), range_end: prefixEnd(prefix) } : { key: "AA==", range_end: "AA==" });

// --- One key ---------------------------------------------------------------------------------------------------------

async function read(key) {
  // Not by its path: browsers remove the keys `.` and `..` from one.
  const { kvs: [kv] = [] } = await etcd("kv/range", { key: encodeBytes(key) });
  if (!kv) throw new Refused(404);
  const value = decodeBytes(kv.value);
  // The node knows the objects of Kubernetes. The bytes are shown anyway, also if it runs an older release.
  const decoded = () => request("GET", `${pathOf(key)}?decode`).then((answer) => answer.text(), () => null);
  return {
    value,
    fields: /^k8s[\0:]/.test(fromBytes(value.slice(0, 4))) ? await decoded() : null,
    revision: Number(kv.mod_revision),
    created: Number(kv.create_revision),
    version: Number(kv.version),
    lease: kv.lease,
  };
}

/** The latest revision of a key, or revision 0 if it does not exist. */
const latest = (key) => read(key).catch((error) => (error.status === 404 ? { revision: 0, value: new Uint8Array() } : Promise.reject(error)));

/** Ends what belongs to the key or the history that was opened last. */
let opened = null;

function openNext() {
  opened?.abort();
  opened = new AbortController();
  return opened.signal;
}

async function details(root, key, app, changed) {
  const name = visible(fromBytes(key));
  const signal = openNext();
  const again = (pause_ms) => setTimeout(() => !signal.aborted && root.isConnected && details(root, key, app, changed), pause_ms);
  async function goBack(last) {
    if (!(await restore(app, { key, last }))) return;
    changed();
    await details(root, key, app, changed);
  }
  let current;
  try {
    current = await read(key);
    // Another key may have been opened in the meantime.
    if (signal.aborted) return;
  } catch (error) {
    if (signal.aborted) return;
    const isGone = error.status === 404;
    root.replaceChildren(h("h2", {}, name), empty(isGone ? "Not found" : "Cannot read this key", isGone ? "This key no longer exists, or never did." : reason(error)));
    if (isGone) root.append(history(key, goBack, signal));
    if (isTemporary(error)) again(AGAIN_MS);
    return;
  }
  const edit = h("button", { type: "button", class: "quiet", onclick: write }, "Edit");
  const remove = h("button", { type: "button", class: "quiet danger", onclick: erase }, "Delete");
  const lease = h("span", {});
  root.replaceChildren(
    h("header", {}, h("h2", {}, name), edit, remove),
    h("p", { class: "soft" }, `${bytes(current.value.length)} · revision ${number(current.revision)} · created at revision ${number(current.created)} · written ${number(current.version)} ${current.version === 1 ? "time" : "times"}`, lease),
    viewer(key, current.value, current.fields),
    history(key, goBack, signal),
  );
  // The rest stays as it is: somebody may be reading it.
  if (current.lease) countDown(lease, current.lease, () => signal.aborted || !root.isConnected, () => again(AGAIN_MS));

  async function write() {
    if (!(await app.unlock())) return;
    const old = fromBytes(current.value);
    const form = editable(old);
    if (!form) {
      // Like this page, the command keeps the lease.
      const line = quorate("put", [key], current.lease && "--ignore-lease") ?? curl(pathOf(key), "-X PUT --data-binary @-");
      return app.ask("This value cannot be edited here", ["A text field would change its line breaks, or its bytes that are not UTF-8. To replace it with the contents of a file, run:", command(`${line} < FILE`)], [], "Close");
    }
    let seen = current;
    const explained = () => (seen.revision ? `The write succeeds only if the key is still at revision ${number(seen.revision)}.` : "The key has been deleted. Writing will create it again, unless another client does so first.");
    let meanwhile = [];
    // After a failure, the text is still there.
    for (let typed = form.text; ; ) {
      const answer = await app.ask(name, [explained(), ...form.notes, ...meanwhile], [["value", "Value", { rows: 12, value: typed }]], "Write");
      if (!answer) break;
      const wanted = form.stored(answer.value);
      if (await app.attempt(() => replace(key, seen, wanted))) break;
      typed = answer.value;
      seen = await latest(key).catch(() => seen);
      // The outcome was unknown, and this is what was written.
      if (seen.revision > current.revision && fromBytes(seen.value) === wanted) break;
      if (seen.revision !== current.revision) meanwhile = ["Another client has changed the value:", difference(old, seen.revision ? fromBytes(seen.value) : null)];
    }
    await details(root, key, app, changed);
  }

  async function erase() {
    if (!(await app.unlock())) return;
    const line = quorate("del", [key]) ?? curlEtcd("kv/deleterange", { key: encodeBytes(key) });
    const explained = ["The key is deleted only if it has not changed since you opened it.", command(line)];
    if (!(await app.ask(`Delete ${name}?`, explained, [], "Delete"))) return;
    if (await app.attempt(() => ifUnchanged(key, current.revision, { request_delete_range: { key: encodeBytes(key) } }))) changed();
    await details(root, key, app, changed);
  }
}

const conflict = () => new Refused(412, { message: "Another client has modified this key. Your change was not applied." });

/** Writes a key that is still at the known revision, or still does not exist. It keeps its lease. */
const replace = (key, { revision }, value) =>
  ifUnchanged(key, revision, { request_put: { key: encodeBytes(key), value: encode(value), ignore_lease: revision > 0 } });

async function ifUnchanged(key, revision, operation) {
  const { succeeded } = await etcd("kv/txn", {
    compare: [{ key: encodeBytes(key), target: "MOD", result: "EQUAL", mod_revision: String(revision) }],
    success: [operation],
  });
  if (!succeeded) throw conflict();
}

/** Shows every second how long a lease still lasts, until `isOver()`. Calls `ended` if it has ended: the key is gone, too, or has another lease. */
async function countDown(element, id, isOver, ended) {
  const lease = ` · lease ${leaseId(id)}`;
  let known = null;
  const show = () => say(element, known ? `${lease}: ${span(Math.max(0, known.ends - performance.now()))} of ${span(known.granted)} left` : lease);
  const timer = setInterval(show, 1000);
  while (!isOver()) {
    try {
      const { TTL, grantedTTL } = await etcd("lease/timetolive", { ID: id });
      const left = Number(TTL ?? 0);
      if (left < 0) {
        say(element, " · lease expired");
        ended();
        break;
      }
      known = { ends: performance.now() + left * 1000, granted: grantedTTL * 1000 };
    } catch {
      // Without a quorum, nobody knows. It lasts at least until there is one again.
      known = null;
    }
    show();
    await new Promise((done) => setTimeout(done, LEASE_MS));
    await untilVisible();
  }
  clearInterval(timer);
}
