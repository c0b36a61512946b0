// Charts of the request rates. The time axis is linear, and grows with the available data up to the
// hour that the members keep. Recent points come from the status reports that the page receives,
// and older ones from the members' averages.

import { request } from "./api.js";
// `clusterTime` is the Unix time in milliseconds by the cluster's clock, not the browser's.
import { clusterTime } from "./clock.js";
import {
  duration as formatMicroseconds,
  h as htmlElement,
  number as formatNumber,
  put as setAttribute,
  s as svgElement,
  say as setText,
} from "./dom.js";

/**
 * How long the page keeps the samples from reports. For earlier times, it uses the members'
 * averages.
 */
export const RECENT_MS = 120_000;
const MINUTE_MS = 60_000;
/**
 * The lengths of the time axis in minutes. They are even, so that the label in the middle is a
 * whole number.
 */
const WINDOW_MINUTES = [2, 4, 10, 20, 30, 60];
/** The period over which the members average the rates. The page reloads the averages as often. */
const PERIOD_MS = 30_000;
/** Reports that are further apart have a gap between them. */
const GAP_MS = 3000;
const WIDTH = 300;
const HEIGHT = 70;

/** Two charts. Returns the function that updates them from the figures of the reports. */
export function charts(root) {
  const chartUpdaters = [addChart(root, "Writes", "writes", "write_us"), addChart(root, "Reads", "reads", "read_us")];
  let periods = [];
  let loadedAt = -Infinity;

  async function loadPeriods() {
    loadedAt = clusterTime();
    // Errors are ignored: earlier releases lack this route, and the reports show if a node is down.
    const averages = await request("GET", "/v1/cluster/load").then((response) => response.json()).catch(() => null);
    periods = averages?.map((average) => ({ end: clusterTime() - average.age_ms, writes: average.writes_per_s, reads: average.reads_per_s })) ?? periods;
  }

  return (recentPoints) => {
    const now = clusterTime();
    // The time can go back when another node starts to serve the page.
    if (!document.hidden && Math.abs(now - loadedAt) >= PERIOD_MS) loadPeriods();

    const allPoints = [...periodEndpoints(periods, recentPoints[0]?.at ?? now), ...recentPoints];
    const points = allPoints.filter(({ at }) => now - at <= WINDOW_MINUTES.at(-1) * MINUTE_MS);
    for (const update of chartUpdaters) update(points, recentPoints.at(-1), now);
  };
}

/** Adds one chart, and returns the function that updates it. */
function addChart(root, title, field, latencyField) {
  const value = htmlElement("strong", {});
  const latency = htmlElement("span", { class: "soft", title: "99th percentile latency on the slowest node" });
  const area = svgElement("path", { class: "area" });
  const grid = svgElement("path", { class: "grid", d: `M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT}H${WIDTH}` });
  const svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" }, grid, area);
  const rateAxis = createAxis("rates", "0");
  const timeAxis = createAxis("times", "now");
  root.append(htmlElement("div", { class: "chart" }, htmlElement("p", {}, htmlElement("span", {}, title), value, latency), rateAxis, svg, timeAxis));

  return (points, latest, now) => {
    const scale = chooseScale(points, field, now);
    setText(value, latest ? `${formatNumber(latest[field])}/s` : "–");
    setText(latency, latest?.[latencyField] ? `p99 ${formatMicroseconds(latest[latencyField])}` : "");
    labelAxis(rateAxis, scale.top, "/s");
    labelAxis(timeAxis, scale.minutes, " min ago");
    setAttribute(svg, "aria-label", `${title} in the last ${scale.minutes} minutes: peak ${formatNumber(scale.peak)} per second`);
    setAttribute(area, "d", outline(points, field, scale));
  };
}

const createAxis = (name, origin) => htmlElement("div", { class: `axis ${name}`, "aria-hidden": "true" }, htmlElement("span"), htmlElement("span"), htmlElement("span", {}, origin));

/** Labels the far end and the middle of an axis. */
function labelAxis({ children: [end, middle] }, value, unit) {
  setText(end, formatNumber(value) + unit);
  setText(middle, formatNumber(value / 2) + unit);
}

/**
 * The beginning and the end of each period, up to the time of the first report. An end is marked
 * with `isPeriodEnd`, so that the distance from its beginning is not drawn as a gap.
 */
const periodEndpoints = (periods, until) =>
  periods
    .filter(({ end }) => end - PERIOD_MS < until)
    .flatMap((period) => [{ ...period, at: period.end - PERIOD_MS }, { ...period, at: Math.min(period.end, until), isPeriodEnd: true }]);

/** The shortest axes with round labels that contain all points. */
function chooseScale(points, field, now) {
  const peak = Math.max(0, ...points.map((point) => point[field]));
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(1, peak)));
  const top = [2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((candidate) => candidate >= peak);
  const minutes = WINDOW_MINUTES.find((length) => points.every(({ at }) => now - at <= length * MINUTE_MS));
  return { peak, top, minutes, now };
}

/**
 * The SVG path of a chart's area, with a gap where nothing was measured. `top` is the rate at the
 * top of the chart, and `minutes` the length of its time axis.
 */
export function outline(points, field, { top, minutes, now }) {
  // Points are placed by time, not by index, so old ones do not look recent after a pause.
  const x = (point) => (WIDTH * (1 - (now - point.at) / (minutes * MINUTE_MS))).toFixed(1);
  const y = (point) => (HEIGHT * (1 - point[field] / top)).toFixed(1);

  const segments = [];
  points.forEach((point, index) => {
    const startsSegment = index === 0 || (!point.isPeriodEnd && point.at - points[index - 1].at > GAP_MS);
    if (startsSegment) segments.push([]);
    segments.at(-1).push(point);
  });

  // Each segment is a polygon: up from the baseline, along its points, and down again.
  return segments.map((segment) => `M${x(segment[0])} ${HEIGHT}L${segment.map((point) => `${x(point)} ${y(point)}`).join("L")}L${x(segment.at(-1))} ${HEIGHT}Z`).join("");
}
