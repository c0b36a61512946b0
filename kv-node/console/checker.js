// `quorate demo` runs a consistency checker, which writes dozens of times a second and would hide
// the user's own changes. The History and Leases pages of a demo therefore leave out its keys and
// leases until the user asks for them.

import { h as htmlElement } from "./dom.js";

/** The prefix of the checker's keys. It must match crates/chaos/src/proof/mod.rs. */
const CHECKER_KEY_PREFIX = "chaos/demo/";
/** The upper half of the IDs of its leases. It must match crates/chaos/src/workload/role.rs. */
const CHECKER_LEASE_ID_HIGH_BITS = 0x7e57c0den;

const isDemo = "demo" in document.documentElement.dataset;
let isCheckerHidden = isDemo;

/**
 * A checkbox that shows the checker's work, or an empty text outside a demo.
 * @param {() => void} onChange
 * @returns {HTMLElement | string}
 */
export function checkerSwitch(onChange) {
  if (!isDemo) return "";

  const checkbox = htmlElement("input", {
    type: "checkbox",
    checked: !isCheckerHidden,
    onchange: () => {
      isCheckerHidden = !isCheckerHidden;
      onChange();
    },
  });
  return htmlElement("label", { class: "checker soft" }, checkbox, "Include the demo's checker");
}

/**
 * The query parameter that leaves the checker's keys out of a history, if they are hidden.
 * @returns {string}
 */
export const checkerExclusion = () => (isCheckerHidden ? `&exclude=${CHECKER_KEY_PREFIX}` : "");

/**
 * @param {string} id The decimal ID of a lease.
 * @returns {boolean}
 */
export const isLeaseShown = (id) => !isCheckerHidden || BigInt(id) >> 32n !== CHECKER_LEASE_ID_HIGH_BITS;
