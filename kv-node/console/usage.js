// Converts the figures of /v1/cluster/usage into entries of ranked lists. An entry's `weight` sets
// the length of its bar relative to the others, and `figure` is the text beside its name.

import { bytes as formatBytes, keyCount as formatKeyCount, number as formatNumber } from "./dom.js";

export function sizeEntry(size) {
  // Releases before 0.1.5 report only the current data.
  const weight = size.total_bytes ?? size.bytes;
  const historyText = size.history_bytes ? `, of which ${formatBytes(size.history_bytes)} history` : "";
  const figure = `${formatKeyCount(size.keys)} · ${formatBytes(weight)}${historyText}`;
  return { name: size.prefix, weight, figure };
}

/** An entry for a client, with the number of watches or leases that it holds. */
export function holderEntry({ kind, name, count }) {
  // An empty name stays empty, so that the list shows the client as unknown.
  return { name: name && `${kind} ${name}`, weight: count, figure: formatNumber(count) };
}

/** The bar of a quota shows how full it is, rather than its rank. */
export function quotaEntry(quota) {
  const parts = [`${quota.percent} %`];
  if ("bytes_max" in quota) {
    parts.push(`${formatBytes(quota.bytes)} of ${formatBytes(quota.bytes_max)}`);
  }
  if ("keys_max" in quota) {
    parts.push(`${formatNumber(quota.keys)} of ${formatKeyCount(quota.keys_max)}`);
  }

  const percent = Math.min(quota.percent, 100);
  return { name: quota.prefix, weight: percent, percent, figure: parts.join(" · ") };
}

export function describeLeases(leases) {
  if (!leases?.count) {
    return "";
  }
  const counts = `${formatNumber(leases.count)} in all, ${formatNumber(leases.without_keys)} without keys`;
  return `Leases use ${formatBytes(leases.bytes)}: ${counts}.`;
}
