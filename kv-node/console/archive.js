// What the archive can restore, and how far the standby is.
//
// `h` creates an HTML element, `say` sets its text, and `put` sets an attribute. `span` formats a
// duration, and `command` shows a command line with a copy button.

import { ago, bytes, clockTime, h, number, put, say, sentence, setCommand, command, span } from "./dom.js";

const COLUMNS = ["Timeline", "Restore window", "Revisions", "Full backups", "Size"];
/** A shorter lag is not mentioned. */
const LAG_SHOWN_MS = 1000;
/** From this lag on, the state is shown as a warning. */
const LAG_WARNING_MS = 10_000;

/**
 * The card for the archive.
 * @returns {{ element: HTMLElement, update: (archive: object | undefined, nowMs: number) => void }}
 */
export function archiveCard() {
  const state = h("p", {});
  const detail = h("p", { class: "soft" });
  const rows = h("tbody", {});
  const head = h("thead", {}, h("tr", {}, COLUMNS.map((title) => h("th", {}, title))));
  const table = h("table", { class: "rows timelines" }, head, rows);
  const restore = command("");
  const element = h("section", { class: "card copies" }, h("h2", {}, "Archive"), state, detail, table, restore);
  let shown = "";

  function update(archive, nowMs) {
    const [style, text] = stateOfArchive(archive);
    put(state, "class", style);
    say(state, text);
    const backup = archive?.backup_unix_ms ? ` · last full backup ${ago(Math.max(0, nowMs - archive.backup_unix_ms))}` : "";
    say(detail, archive ? archive.url + backup : "");

    const timelines = archive?.timelines ?? [];
    table.hidden = restore.hidden = !timelines.length;
    const own = timelines.find((timeline) => timeline.number === archive.timeline);
    const choice = own && !own.is_default ? ` --timeline ${own.number}` : "";
    if (archive) setCommand(restore, `quorate snapshot restore ${archive.url}${choice} --data-dir DIR`);

    // Rebuild the table only if its contents have changed.
    const next = JSON.stringify([timelines, archive?.timeline]);
    if (next === shown) return;
    shown = next;
    rows.replaceChildren(...timelines.map((timeline) => timelineRow(timeline, timelines, timeline === own)));
  }

  return { element, update };
}

/** @returns {[string, string]} the style and the text */
function stateOfArchive(archive) {
  if (!archive) return ["soft", "This cluster has no archive. With --archive, it can be restored to any second."];
  if (archive.is_refused) return ["bad", `Uploads have stopped. ${sentence(archive.error)}`];
  if (archive.error) return ["warn", `${span(archive.lag_ms)} behind. ${sentence(archive.error)}`];
  if (archive.loss) return ["warn", `A new full backup is in progress, because ${archive.loss}.`];
  if (archive.revision === null) return ["warn", "The leader has not reached the archive yet."];
  if (archive.backup_unix_ms === null) return ["warn", "The newest revisions can be restored once a full backup has been uploaded."];
  const lag = archive.lag_ms < LAG_SHOWN_MS ? "" : `, ${span(archive.lag_ms)} behind`;
  return [archive.lag_ms < LAG_WARNING_MS ? "good" : "warn", `Can be restored up to revision ${number(archive.revision)}${lag}.`];
}

function timelineRow(timeline, all, isOwn) {
  const remarks = [
    isOwn && "this cluster",
    timeline.is_default && all.length > 1 && "the default",
    timeline.is_replaced && "replaced by force",
    timeline.rivals.length > 0 && `diverged from ${timeline.rivals.join(" and ")}`,
  ];

  const lines = (text) => timeline.ranges.map((range) => h("div", {}, text(range)));
  const cells = [
    [String(timeline.number), h("div", { class: "soft remarks" }, remarks.filter(Boolean).join(", "))],
    timeline.ranges.length ? [rangeBar(timeline, all), lines(({ first, last }) => `${clockTime(first.unix_ms)} to ${clockTime(last.unix_ms)}`)] : "nothing yet",
    lines(({ first, last }) => `${number(first.revision)} to ${number(last.revision)}`),
    number(timeline.ranges.reduce((sum, range) => sum + range.backups, 0)),
    bytes(timeline.bytes),
  ];
  return h("tr", {}, cells.map((cell, at) => h("td", { "data-title": COLUMNS[at] }, ...[cell].flat(2))));
}

/** The ranges of a timeline, on the scale of all of them. */
function rangeBar(timeline, all) {
  const ranges = all.flatMap((one) => one.ranges);
  const start = Math.min(...ranges.map((range) => range.first.unix_ms));
  const length = Math.max(1, Math.max(...ranges.map((range) => range.last.unix_ms)) - start);

  const pieces = timeline.ranges.map(({ first, last }) => {
    const piece = h("span", {});
    // A piece is at least 4px wide (style.css), and must not stick out of the bar.
    piece.style.left = `min(${(100 * (first.unix_ms - start)) / length}%, 100% - 4px)`;
    piece.style.width = `${(100 * Math.max(0, last.unix_ms - first.unix_ms)) / length}%`;
    return piece;
  });
  return h("div", { class: "ranges", "aria-hidden": "true" }, pieces);
}

/**
 * The card for the cluster's part in a pair of primary and standby.
 * @returns {{ element: HTMLElement, update: (standby: object | undefined) => void }}
 */
export function standbyCard() {
  const state = h("p", {});
  const detail = h("p", { class: "soft" });
  const promote = command("quorate standby promote");
  const element = h("section", { class: "card copies" }, h("h2", {}, "Standby"), state, detail, promote);

  function update(standby) {
    const [style, text] = stateOfStandby(standby);
    put(state, "class", standby?.error ? "warn" : style);
    say(state, standby?.error ? `${text} ${sentence(standby.error)}` : text);
    say(detail, standby?.of ? `Source: ${standby.of}` : "");
    promote.hidden = standby?.state !== "following";
  }

  return { element, update };
}

/** @returns {[string, string]} the style and the text */
function stateOfStandby(standby) {
  if (!standby) return ["soft", "This cluster is not a standby. If it has one, the standby's console shows the replication lag."];
  const at = `revision ${number(standby.revision)}`;
  const lag = standby.lag_ms < LAG_SHOWN_MS ? "up to date" : `${span(standby.lag_ms)} behind`;
  const download = standby.download ? `: ${bytes(standby.download.bytes)} so far` : "";

  const states = {
    seeding: ["warn", `This standby is copying a full backup${download}.`],
    following: [standby.lag_ms < LAG_WARNING_MS ? "good" : "warn", `This standby is ${lag}, at ${at}.`],
    promoting: ["warn", `This standby is being promoted, at ${at}${download}.`],
    primary: ["good", "This cluster is the primary."],
    fenced: ["warn", `This cluster has handed over at ${at}, and rejects writes.`],
    diverged: ["bad", `This cluster was replaced by force, and has stopped at ${at}.`],
  };
  return states[standby.state] ?? ["soft", standby.state];
}
