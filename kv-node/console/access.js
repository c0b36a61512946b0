// Finds what a restricted user may read. As in etcd, a request fails if it covers a single
// forbidden key, but users may look up their own roles, and then ask for each permitted range.
//
// Keys here are strings with one character for each byte, which sort as the store does.

import {
  decodeBytes as base64ToBytes,
  encode as textToBase64,
  encodeBytes as bytesToBase64,
  etcd as callEtcd,
  isDenied,
  prefixEnd,
  userName,
} from "./api.js";

/** @typedef {{ start: string, end: string }} Range */

/** Sorts after every key. */
const NO_END = "\u0100";
/** Keys per request of a listing. */
const PAGE_SIZE = 200;
/** Keys per request of a search, which reads all of them. */
const SEARCH_PAGE_SIZE = 2000;
/** Number of keys that are searched for leases. */
export const LEASED_KEYS_MAX = 5000;

/**
 * Decodes a range of etcd's JSON API, where a missing end means a single key, and `\0` no end.
 * @type {(range: { key?: string, range_end?: string }) => Range}
 */
function rangeFromJson({ key = "", range_end }) {
  const start = atob(key) || "\0";
  if (!range_end) return { start, end: `${start}\0` };
  return { start, end: atob(range_end) === "\0" ? NO_END : atob(range_end) };
}

/** @type {(range: Range) => { key: string, range_end: string }} */
export const toJson = ({ start, end }) => ({ key: btoa(start), range_end: btoa(end === NO_END ? "\0" : end) });

/** @type {(base64: string) => Range} */
const prefixRange = (key) => rangeFromJson({ key, range_end: prefixEnd(base64ToBytes(key)) });

/**
 * The user's roles. The list is empty for a user who is identified by a client certificate, because
 * the page does not know that user's name.
 * @type {() => Promise<string[]>}
 */
export async function ownRoles() {
  if (!userName()) return [];
  return (await callEtcd("auth/user/get", { name: userName() })).roles ?? [];
}

/**
 * The parts of a prefix that the user's permissions cover, in order and without overlaps.
 * @type {(prefix: string) => Promise<Range[]>}
 */
export async function readableRanges(prefix) {
  const roles = await Promise.all((await ownRoles()).map((role) => callEtcd("auth/role/get", { role })));
  const grantedRanges = roles.flatMap(({ perm = [] }) => perm).filter(({ permType }) => permType !== "WRITE").map(rangeFromJson);
  grantedRanges.sort((a, b) => (a.start < b.start ? -1 : 1));

  const requestedRange = prefixRange(textToBase64(prefix));
  const ranges = [];
  // Clip each granted range to the prefix, and to the part that no earlier range covers.
  for (const range of grantedRanges) {
    const coveredUpTo = ranges.at(-1)?.end ?? requestedRange.start;
    const start = range.start > coveredUpTo ? range.start : coveredUpTo;
    const end = range.end < requestedRange.end ? range.end : requestedRange.end;
    if (start < end) ranges.push({ start, end });
  }
  return ranges;
}

/**
 * The keys and folders directly below a prefix, from `cursor` on. A permitted folder may be empty.
 * @type {(ranges: Range[], prefix: string, cursor: string) => AsyncGenerator<{ key: string, isFolder: boolean }>}
 */
async function* listChildren(ranges, prefix, cursor) {
  const prefixByteCount = atob(textToBase64(prefix)).length;
  // Returns an empty string for a key directly below the prefix.
  const folderOf = (key) => key.slice(0, key.indexOf("/", prefixByteCount) + 1);

  for (const { start, end } of ranges) {
    if (cursor < start) cursor = start;
    while (cursor < end) {
      // If the rest of the range lies within one folder, that folder is listed without a request.
      const isInOneFolder = folderOf(cursor) && end <= prefixRange(btoa(folderOf(cursor))).end;
      const { keys, more } = isInOneFolder ? { keys: [cursor] } : await readFirstPage({ start: cursor, end });

      for (const key of keys) {
        // Skip the other keys of a folder that has just been listed.
        if (key < cursor) continue;
        const folder = folderOf(key);
        yield { key: folder || key, isFolder: Boolean(folder) };
        cursor = folder ? prefixRange(btoa(folder)).end : `${key}\0`;
      }
      if (!more) break;
    }
  }
}

/** @type {(range: Range, limit?: number) => Promise<{ keys: string[], more?: boolean }>} */
async function readFirstPage(range, limit = PAGE_SIZE) {
  const { kvs = [], more } = await callEtcd("kv/range", { ...toJson(range), keys_only: true, limit });
  return { keys: kvs.map(({ key }) => atob(key)), more };
}

/**
 * The keys with a prefix that the user may read, in order. With `afterKey`, only the later ones.
 * @type {(prefix: string, afterKey: Uint8Array | null) => AsyncGenerator<Uint8Array>}
 */
export async function* readableKeys(prefix, afterKey) {
  let cursor = afterKey ? `${atob(bytesToBase64(afterKey))}\0` : "";
  for (const { start, end } of await wholeOrReadableRanges(prefix)) {
    if (cursor < start) cursor = start;
    while (cursor < end) {
      const { keys, more } = await readFirstPage({ start: cursor, end }, SEARCH_PAGE_SIZE);
      yield* keys.map((key) => base64ToBytes(btoa(key)));
      cursor = more ? `${keys.at(-1)}\0` : end;
    }
  }
}

/**
 * The range of a prefix or, if that is denied, its readable parts. Throws if none is known.
 * @type {(prefix: string) => Promise<Range[]>}
 */
async function wholeOrReadableRanges(prefix) {
  const wholeRange = prefixRange(textToBase64(prefix));
  try {
    await readFirstPage(wholeRange, 1);
    return [wholeRange];
  } catch (error) {
    const ranges = isDenied(error) ? await readableRanges(prefix) : [];
    if (!ranges.length) throw error;
    return ranges;
  }
}

/**
 * Like `GET /v1/kv/?delimiter=/`, but lists only what the user may read.
 * @type {(prefix: string, cursor: string, limit: number) => Promise<object>}
 */
export async function readableLevel(prefix, cursor, limit) {
  const page = { items: [], prefixes: [], ranges: await readableRanges(prefix) };
  for await (const { key, isFolder } of listChildren(page.ranges, prefix, cursor)) {
    if (page.items.length + page.prefixes.length === limit) return { ...page, more: true, cursor: key };
    (isFolder ? page.prefixes : page.items).push({ key_base64: btoa(key) });
  }
  return page;
}

/**
 * The readable keys that have a lease, in base64 and by lease ID. `isComplete` is false if the
 * search has stopped at `LEASED_KEYS_MAX` keys.
 * @type {() => Promise<{ keys: Map<string, string[]>, isComplete: boolean }>}
 */
export async function readableLeases() {
  const keys = new Map();
  let limit = LEASED_KEYS_MAX;
  for (const range of await readableRanges("")) {
    const { kvs = [] } = await callEtcd("kv/range", { ...toJson(range), keys_only: true, limit });
    for (const { key, lease } of kvs.filter((kv) => kv.lease)) {
      if (!keys.has(lease)) keys.set(lease, []);
      keys.get(lease).push(key);
    }

    limit -= kvs.length;
    if (!limit) break;
  }
  return { keys, isComplete: limit > 0 };
}
