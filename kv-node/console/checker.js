// The checker of `quorate demo` writes dozens of times a second, which would bury the visitor's own
// work. In a demo, History and Leases therefore leave out its keys and leases until the visitor
// asks for them.

import { h } from "./dom.js";

/** The prefix of the checker's keys. It must match crates/chaos/src/proof/mod.rs. */
const PREFIX = "chaos/demo/";
/** The upper half of the IDs of its leases. It must match crates/chaos/src/workload/role.rs. */
const LEASE_TAG = 0x7e57c0den;

const isDemo = "demo" in document.documentElement.dataset;
let isHidden = isDemo;

/**
 * A checkbox that shows the checker's work, or an empty text outside a demo.
 * @param {() => void} onChange
 * @returns {HTMLElement | string}
 */
export function checkerSwitch(onChange) {
  if (!isDemo) return "";

  const box = h("input", {
    type: "checkbox",
    checked: !isHidden,
    onchange: () => {
      isHidden = !isHidden;
      onChange();
    },
  });
  return h("label", { class: "checker soft" }, box, "Include the demo's checker");
}

/**
 * The query parameter that leaves the checker's keys out of a history, if they are hidden.
 * @returns {string}
 */
export const checkerExclusion = () => (isHidden ? `&exclude=${PREFIX}` : "");

/**
 * @param {string} id The decimal ID of a lease.
 * @returns {boolean}
 */
export const isLeaseShown = (id) => !isHidden || BigInt(id) >> 32n !== LEASE_TAG;
