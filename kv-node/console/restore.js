// Undoes a revision, or makes a key or a folder what it was at an earlier one, after a preview.
//
// `h` creates an HTML element. `app.unlock` asks once whether changes are allowed, `app.ask` shows
// a dialog, and `app.attempt` makes a change and shows its error. `quorate` and `curl` build the
// equivalent command lines.

import { bytesOf, isTemporary, isUnknown, percentEncoded, reason, request } from "./api.js";
import { clusterTime } from "./clock.js";
import { computed, difference } from "./diff.js";
import { command, h, keyCount, number, sentence } from "./dom.js";
import { curl, quorate } from "./shell.js";
import { fromBytes, visible } from "./text.js";

const ACTIONS = { create: "restore", update: "change", delete: "delete", leave_out: "skip", keep: "keep" };
const ACTION_CLASSES = { create: "good", update: "warn", delete: "bad", leave_out: "soft", keep: "soft" };
/**
 * How often a confirmed change is sent while the cluster does not answer, and the pause in between.
 */
const ATTEMPTS_MAX = 5;
const RETRY_MS = 1000;

/** Examples for a field that takes a revision or a time. */
export const MOMENTS = "1433, 10m or 2026-03-01 14:30";

/** The clock goes back by at most this much when summer time ends. */
const DST_SHIFT_MS = 3_600_000;

/**
 * A typed revision or time, for a URL. Only the browser knows the zone of a time without an offset;
 * the node reads all other forms.
 */
export function moment(typed) {
  const text = typed.trim();
  const parts = text.match(/^(?:(\d{4})[-/](\d\d)[-/](\d\d))?[ T]?(?:(\d\d?):(\d\d)(?::(\d\d(?:[.,]\d+)?))?\s*([ap]m)?)?$/i);
  return encodeURIComponent((text && parts && localTime(parts)) || text);
}

/**
 * Converts the parts of a time in the browser's zone to UTC. Returns null if that time does not
 * exist in the zone, or occurs twice.
 */
function localTime([, year, month, day, hour = "0", minute = "0", second = "0", amOrPm]) {
  const today = new Date(clusterTime());
  const date = year ? [Number(year), month - 1, Number(day)] : [today.getFullYear(), today.getMonth(), today.getDate()];
  const hours = amOrPm ? (hour % 12) + (amOrPm.toLowerCase() === "pm" ? 12 : 0) : Number(hour);
  const time = new Date(...date, hours, Number(minute), 0, Math.round(second.replace(",", ".") * 1000));

  // `Date` silently turns February 30 into a day in March, and picks the first of a repeated hour.
  const matchesInput = (one) => one.getMonth() === date[1] && one.getDate() === date[2] && one.getHours() === hours;
  return matchesInput(time) && !matchesInput(new Date(time.getTime() + DST_SHIFT_MS)) ? time.toISOString() : null;
}

/** Why the node has not understood a typed revision or time. */
export function unreadMoment({ message }) {
  const why = message.replace(/^\w+: /, "");
  if (/has no zone/.test(why)) return "This time needs an offset such as +01:00. When summer time ends, an hour occurs twice.";
  return /expected|must be/.test(why) ? `Type a revision or a time, such as ${MOMENTS}.` : sentence(why);
}

/** The part of a query that names a key, or with `isPrefix` all keys that begin with it. */
export const scope = (key, isPrefix) => `${isPrefix ? "prefix" : "key"}=${percentEncoded(key)}`;

/** What a key or a prefix is called in a title. */
export const titleOf = (key) => visible(fromBytes(key)) || "all keys";

/**
 * Makes `key`, or with `isPrefix` all keys that begin with it, what they were just before the
 * revision `last`. The keys of a folder may have been deleted in several revisions, from `first`
 * on. Resolves to whether it was tried.
 */
export async function restore(app, { key, isPrefix = false, last, first = last }) {
  if (!(await app.unlock())) return false;
  const undone = first === last ? last : await askWhichDeletion(app, titleOf(key), first, last);
  return undone !== null && revert(app, key, isPrefix, undone - 1);
}

/**
 * Asks for a revision or a time, and makes the keys with a prefix what they were then. Resolves to
 * whether it was tried.
 */
export async function restoreToMoment(app, prefix) {
  if (!(await app.unlock())) return false;

  // After an error, ask again with the typed text still in the field.
  for (let typed = "", problem = []; ; ) {
    const field = ["to", "Restore to revision or time", { required: true, placeholder: MOMENTS, value: typed }];
    const answer = await app.ask(`Restore ${titleOf(prefix)}?`, problem, [field], "Preview");
    if (!answer) return false;

    typed = answer.to;
    try {
      // Resolve the time only once, because "10m" would be another revision after the preview.
      const { revision } = await (await request("GET", `/v1/revision?at=${moment(typed)}`)).json();
      return revert(app, prefix, true, revision);
    } catch (error) {
      problem = h("p", { class: "bad" }, error.name === "bad_query" ? unreadMoment(error) : reason(error));
    }
  }
}

async function revert(app, key, isPrefix, to) {
  const path = `/v1/revert?${scope(key, isPrefix)}&to=${to}`;
  const becomes = isPrefix ? "All keys with this prefix are restored to their values" : "The key is restored to its value";
  const line = quorate("revert", [key], `${isPrefix ? "--prefix " : ""}--to ${to}`) ?? curl(path, "-X POST");
  try {
    return await previewAndApply(app, path, {
      verb: "Restore",
      name: titleOf(key),
      explained: `${becomes} at revision ${number(to)}, in one new revision.`,
      unchanged: `Nothing differs from revision ${number(to)}.`,
      line,
    });
  } catch (error) {
    await app.ask(`Cannot restore ${titleOf(key)}`, describePreviewError(error, line), [], "Close");
    return false;
  }
}

/**
 * What an undo can do with keys that have changed since: the parameter, the flag, and its words.
 */
const CONFLICT_OPTIONS = [
  ["keep_later", "--keep-later", "Keep those changes, and undo the rest"],
  ["force", "--force", "Overwrite those changes"],
];

/**
 * Reverses one revision, and leaves other keys as they are. `written` says when and by whom.
 * `later` is the parameter from `CONFLICT_OPTIONS` that the user has chosen. With null, the user is
 * asked if keys have changed since. Resolves to whether it was tried.
 */
export async function undo(app, revision, written, later = null) {
  if (!(await app.unlock())) return false;

  const name = `revision ${number(revision)}`;
  const line = quorate("undo", [String(revision)], CONFLICT_OPTIONS.find(([parameter]) => parameter === later)?.[1]);
  try {
    return await previewAndApply(app, `/v1/undo?revision=${revision}${later ? `&${later}` : ""}`, {
      verb: "Undo",
      // Without `force`, a dry run after a successful undo would be refused as a conflict.
      comparison: `/v1/undo?revision=${revision}&${later ?? "force"}`,
      name,
      explained: [h("p", { class: "soft" }, written), `${later === "keep_later" ? "The other" : "All"} keys that it wrote, in any folder, are restored to their previous values, in one new revision.`],
      unchanged: "The keys already have their previous values.",
      line,
    });
  } catch (error) {
    if (error.name === "changed" && !later) {
      const field = ["later", "Keys that have changed since", { options: CONFLICT_OPTIONS.map(([parameter, , words]) => [parameter, words]) }];
      const answer = await app.ask(`Keys have changed since ${name}`, sentence(reason(error)), [field], "Preview");
      return answer !== null && undo(app, revision, written, answer.later);
    }
    await app.ask(`Cannot undo ${name}`, describePreviewError(error, line), [], "Close");
    return false;
  }
}

/**
 * Why there is no preview. What takes several revisions is left to the command line, which does not
 * depend on an open page.
 */
const describePreviewError = (error, line) =>
  error.name === "too_many_changes" ? ["This change is too large for one transaction. Run this command to apply it in batches:", command(line)] : reason(error);

/**
 * Shows what a request would change, and sends it once that is confirmed. Throws if the preview
 * fails. `line` is the equivalent command, and `comparison` the request whose dry run tells whether
 * the change has taken effect.
 */
async function previewAndApply(app, path, { verb, name, explained, unchanged, line, comparison = path }) {
  const report = await showWhilePending("Preparing the preview …", dryRun(path));
  if (changesNothing(report)) {
    await app.ask(`Nothing to ${verb.toLowerCase()}`, report.changes.length ? renderPreview(report) : unchanged, [], "Close");
    return false;
  }

  if (!(await app.ask(`${verb} ${name}?`, [explained, renderPreview(report), command(line)].flat(), [], verb))) return false;
  await app.attempt(() => showWhilePending("Writing …", writeWithRetries(`${path}&previewed=${report.revision}`, comparison)));
  return true;
}

const dryRun = async (path) => (await request("POST", `${path}&dry_run`)).json();
const changesNothing = ({ created, updated, deleted }) => created + updated + deleted === 0;

/**
 * Sends a confirmed change until its outcome is known: on a busy cluster, many keys can take longer
 * than a request may. It cannot take effect twice, because `path` is refused once a key has changed
 * since the preview. A dry run of `comparison` then tells whether the keys are what they should be.
 */
async function writeWithRetries(path, comparison) {
  /** The first error after which the change may have been made. */
  let unknown = null;
  let isRefused = false;
  for (let attempt = 1; ; attempt++) {
    try {
      if (!isRefused) return await request("POST", path);
      if (changesNothing(await dryRun(comparison))) return;
      break;
    } catch (error) {
      if (isUnknown(error)) unknown ??= error;
      // The refusal of a later attempt does not mean that an earlier one has failed.
      if (unknown && !isRefused && error.name === "changed") isRefused = true;
      else if (!isTemporary(error) || attempt >= ATTEMPTS_MAX) throw unknown ?? error;
      else await new Promise((done) => setTimeout(done, RETRY_MS));
    }
  }
  throw unknown;
}

/** Shows a text until a promise is settled. Many keys take seconds. */
function showWhilePending(text, promise) {
  const note = h("p", { class: "meanwhile", role: "status" }, text);
  document.body.append(note);
  return promise.finally(() => note.remove());
}

/** Asks how far to go back. Only people know whether several deletions were one mistake. */
async function askWhichDeletion(app, name, first, last) {
  const options = [[last, `the last deletion, at revision ${number(last)}`], [first, `the first deletion, at revision ${number(first)}`]];
  const answer = await app.ask(`Restore ${name}?`, "Its keys were not deleted all at once.", [["revision", "Restore to before", { options }]], "Preview");
  return answer && Number(answer.revision);
}

/** What would change, as parts of a dialog. */
function renderPreview({ created, updated, deleted, left_out, kept = 0, overwritten = 0, changes }) {
  const counts = [["restores", created], ["changes", updated], ["deletes", deleted]].filter(([, count]) => count);
  const summary = new Intl.ListFormat("en-GB").format(counts.map(([verb, count]) => `${verb} ${keyCount(count)}`));
  const more = created + updated + deleted + left_out + kept - changes.length;
  return [
    summary && h("p", {}, h("strong", { class: deleted ? "bad" : "" }, `This ${summary}.`)),
    overwritten > 0 && h("p", { class: "bad" }, `It overwrites later changes to ${keyCount(overwritten)}, listed first.`),
    kept > 0 && `It keeps later changes to ${keyCount(kept)}, listed first.`,
    left_out > 0 && `${keyCount(left_out)} ${left_out === 1 ? "is skipped, because its lease has" : "are skipped, because their leases have"} ended.`,
    h("ul", { class: "preview", tabIndex: 0, "aria-label": "Changes" }, changes.map((one) => changeItem(one, changes.length === 1))),
    more > 0 && `${number(more)} more ${more === 1 ? "is" : "are"} not shown.`,
  ].filter(Boolean);
}

/**
 * The values before and after a change, compared. `cut` says that the node has shortened them.
 * `diff` is the node's comparison of the whole values, and `object` names a Kubernetes object.
 */
export function compared({ before, after, cut, diff, object }) {
  if (diff) return [object && h("p", { class: "soft" }, object), computed(diff)].filter(Boolean);
  if (typeof before === "string" && before === after && !cut) return [h("p", { class: "soft" }, "The value is the same.")];
  const values = [before, after].map((data) => (data === undefined ? null : fromBytes(bytesOf(data))));
  if (cut && values[0] === values[1]) return [h("p", { class: "soft" }, "The values begin alike, and are too long to compare here.")];
  return [values.some((value) => value !== null) && difference(...values), cut && h("p", { class: "soft" }, "Only the beginning is shown.")].filter(Boolean);
}

/** One change. Its values are compared once it is opened. */
function changeItem(change, open) {
  const { action, key, later } = change;
  const title = h("summary", {}, h("span", { class: ACTION_CLASSES[action] }, ACTIONS[action]), " ", visible(fromBytes(bytesOf(key))), later && h("span", { class: "soft" }, ` changed at revision ${number(later)}`));
  const details = h("details", { open, ontoggle: fillDetails }, title);

  function fillDetails() {
    if (details.children.length > 1) return;
    details.append(...(action === "keep" ? [h("p", { class: "soft" }, "It stays as it is.")] : compared(change)));
  }

  return h("li", {}, details);
}
