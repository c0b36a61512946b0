// The time according to the cluster. The browser's clock may be wrong or may be set while a page is
// open, so the console takes dates from here, and measures intervals with `performance.now()`.

let unixMsAtPageLoad = Date.now() - performance.now();

/** @param {number} unixMs the time in a status report that has just arrived */
export function setClusterTime(unixMs) {
  unixMsAtPageLoad = unixMs - performance.now();
}

/** @returns {number} Unix time in milliseconds; the browser's time until the first report */
export const clusterTime = () => Math.round(unixMsAtPageLoad + performance.now());
