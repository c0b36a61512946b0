// Converts the figures of /v1/cluster/usage into entries of ranked lists. An entry's `weight` sets
// the length of its bar relative to the others, and `figure` is the text beside its name.

import { bytes, keyCount, number } from "./dom.js";

export function sizeEntry(size) {
  // Releases before 0.1.5 report only the current data.
  const weight = size.total_bytes ?? size.bytes;
  const history = size.history_bytes ? `, of which ${bytes(size.history_bytes)} history` : "";
  const figure = `${keyCount(size.keys)} · ${bytes(weight)}${history}`;
  return { name: size.prefix, weight, figure };
}

export function holderEntry({ kind, name, count }) {
  // An empty name stays empty, so that the list shows the client as unknown.
  return { name: name && `${kind} ${name}`, weight: count, figure: number(count) };
}

/** The bar of a quota shows how full it is, rather than its rank. */
export function quotaEntry(quota) {
  const parts = [`${quota.percent} %`];
  if ("bytes_max" in quota) {
    parts.push(`${bytes(quota.bytes)} of ${bytes(quota.bytes_max)}`);
  }
  if ("keys_max" in quota) {
    parts.push(`${number(quota.keys)} of ${keyCount(quota.keys_max)}`);
  }

  const percent = Math.min(quota.percent, 100);
  return { name: quota.prefix, weight: percent, percent, figure: parts.join(" · ") };
}

export function describeLeases(leases) {
  if (!leases?.count) {
    return "";
  }
  const counts = `${number(leases.count)} in all, ${number(leases.without_keys)} without keys`;
  return `Leases use ${bytes(leases.bytes)}: ${counts}.`;
}
