// Draws the whole system: the balancers, and the web apps and nodes to which they send requests.
//
// Balancers report to the nodes, which pass the reports on in the cluster report. Their texts are
// untrusted, and links are built only from their IP addresses and ports.

import { request } from "./api.js";
import {
  h as htmlElement,
  keep as syncChildren,
  number as formatNumber,
  put as setAttribute,
  say as setText,
  span as formatTimeSpan,
} from "./dom.js";
import { showCard, word as memberLabel } from "./picture.js";
import { visible } from "./text.js";

/**
 * @typedef {{ ip: string | null, port: number, is_secure: boolean }} Listener
 * @typedef {{ listener: Listener, usable: number, backends: number, requests_per_s: number, errors_per_s: number }} Frontend
 * @typedef {Frontend & { state: string, instances: { name: string, state: string, requests_per_s: number }[] }} Site
 * @typedef {{ id: string, host: string, address: string | null, health: string, age_ms: number, store: Frontend, site: Site | null, stats: Listener }} Balancer
 * @typedef {{ key: string, name: string, state: string, tone: string, detail: string }} Box
 */

const LOOPBACK_ADDRESS = /^(127\.|::1$)/;
/** The colours of the states of members and of web apps. Any other state is a warning. */
const TONES = { healthy: "good", up: "good", silent: "bad", stalled: "bad", impaired: "bad", down: "bad", ejected: "bad" };

/** @type {<T>(items: T[], read: (item: T) => number) => number} */
const sum = (items, read) => items.reduce((total, item) => total + read(item), 0);
/** @type {(frontend: Frontend, noun: string) => string} */
const formatUsable = ({ usable, backends }, noun) => `${usable} of ${backends} ${noun}${backends === 1 ? "" : "s"}`;
/** @type {(perSecond: number) => string} */
const formatRate = (perSecond) => `${formatNumber(perSecond)} ${perSecond === 1 ? "request" : "requests"}/s`;

/**
 * A balancer with only routes has no site until a service announces a path.
 * @type {(balancer: Balancer) => boolean}
 */
const hasSite = ({ site }) => Boolean(site) && (site.state !== "waiting" || site.backends > 0);

/**
 * The URL of a balancer's listener. A browser that reaches this page through the balancer, or
 * through a node on the same machine, reaches its other ports under the same host name.
 * @type {(balancer: Balancer, listener: Listener, servesPage: boolean) => string}
 */
function listenerUrl({ address, store }, { ip, port, is_secure }, servesPage) {
  const isOnPageHost = ip ? servesPage && ip === store.listener.ip : servesPage || !address || LOOPBACK_ADDRESS.test(address);
  const ownIp = ip ?? address;
  const host = isOnPageHost ? location.hostname : ownIp.includes(":") ? `[${ownIp}]` : ownIp;
  return `${is_secure ? "https" : "http"}://${host}:${port}/`;
}

/** @type {(balancer: Balancer) => Box} */
function balancerBox({ id, host, health, age_ms, store, site }) {
  const box = { key: id, name: `${host}:${store.listener.port}` };
  if (health === "stopped") return { ...box, state: "stopped", tone: "warn", detail: `${formatTimeSpan(age_ms)} ago` };
  if (health !== "up") return { ...box, state: "unreachable", tone: "bad", detail: `no report for ${formatTimeSpan(age_ms)}` };

  const usable = [formatUsable(store, "node"), site?.backends && formatUsable(site, "web app")];
  const detail = usable.filter(Boolean).join(", ");
  return site?.state === "down" ? { ...box, state: "site down", tone: "bad", detail } : { ...box, state: "up", tone: "good", detail };
}

/**
 * The instances of all sites. One that several balancers use gets the sum of their requests, and
 * counts as up only if it is up for all of them.
 * @type {(sites: Site[]) => Box[]}
 */
function webAppBoxes(sites) {
  const byKey = new Map();
  for (const { instances } of sites) {
    instances.forEach(({ name, state, requests_per_s }, index) => {
      // Instances on one host can have the same name.
      const key = `${instances.slice(0, index).filter((other) => other.name === name).length} ${name}`;
      const known = byKey.get(key) ?? { state, rate: 0 };
      byKey.set(key, { key, name, state: state === "up" ? known.state : state, rate: known.rate + requests_per_s });
    });
  }

  const boxes = [...byKey.values()].map(({ rate, ...box }) => ({ ...box, tone: TONES[box.state] ?? "warn", detail: formatRate(rate) }));
  return boxes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}

/**
 * What the boxes of the web apps do not show.
 * @type {(sites: Site[], boxCount: number) => string}
 */
function webAppNote(sites, boxCount) {
  if (!sites.length) return "Unknown, because no balancer reports on them.";

  const count = Math.max(...sites.map((site) => site.backends));
  if (!count) return "No web app was found.";
  if (!boxCount) return `${Math.min(...sites.map((site) => site.usable))} of ${count} up. Their names require the root role.`;
  return count > boxCount ? `and ${formatNumber(count - boxCount)} more` : "";
}

/** @type {(member: object) => Box} */
function nodeBox(member) {
  const { id, name, health, load } = member;
  const detail = load ? formatRate(load.reads_per_s + load.writes_per_s) : "";
  return { key: id, name: name || id, state: memberLabel(member), tone: TONES[health] ?? "warn", detail };
}

/** @type {(name: HTMLElement, ...extras: HTMLElement[]) => HTMLElement} */
const createBox = (name, ...extras) => htmlElement("li", {}, name, htmlElement("p", { class: "soft" }, htmlElement("span", { class: "box-state" }), htmlElement("span")), extras);

/** @type {(element: HTMLElement, box: Box) => void} */
function updateBox(element, { name, state, tone, detail }) {
  const [title, detailLine] = element.children;
  setAttribute(element, "data-tone", tone);
  setText(title, visible(name));
  setText(detailLine.firstChild, visible(state));
  setText(detailLine.lastChild, detail && ` · ${detail}`);
}

/** @type {(title: string) => { element: HTMLElement, list: HTMLElement, note: HTMLElement }} */
function createTier(title) {
  const list = htmlElement("ul", { "aria-label": title });
  const note = htmlElement("p", { class: "soft" });
  return { element: htmlElement("div", { class: "tier" }, htmlElement("h3", {}, title), list, note), list, note };
}

/** @type {() => HTMLElement} */
const createArrow = () => htmlElement("p", { class: "arrow" }, htmlElement("span"), htmlElement("span", { class: "bad" }));

/**
 * Labels the arrow from the balancers to a tier with the traffic of their listeners.
 * @type {(arrow: HTMLElement, frontends: Frontend[]) => void}
 */
function updateArrow(arrow, frontends) {
  const errors = sum(frontends, (frontend) => frontend.errors_per_s);
  setAttribute(arrow, "class", frontends.some((frontend) => frontend.usable) ? "arrow" : "arrow out");
  setText(arrow.firstChild, frontends.length ? formatRate(sum(frontends, (frontend) => frontend.requests_per_s)) : "unknown");
  setText(arrow.lastChild, errors ? `${formatNumber(errors)}/s fail` : "");
}

/**
 * The card, which stays hidden while no balancer is known.
 * @type {() => { element: HTMLElement, update: (report: { balancers?: Balancer[], members: object[] }) => void }}
 */
export function systemCard() {
  const [balancerTier, webTier, nodeTier] = ["Balancers", "Web apps", "Nodes"].map(createTier);
  const [webArrow, nodeArrow] = [createArrow(), createArrow()];
  const webBranch = htmlElement("div", { class: "branch" }, webArrow, webTier.element);
  const nodeBranch = htmlElement("div", { class: "branch" }, nodeArrow, nodeTier.element);
  const element = htmlElement("section", { class: "card system", "aria-label": "System", hidden: true }, balancerTier.element, htmlElement("div", {}, webBranch, nodeBranch));

  /** The ID of the balancer that serves this page, and the IDs that were known when it was asked. */
  let servingId = null;
  let askedForIds = "";

  async function findServingBalancer(balancers) {
    const ids = balancers.map(({ id }) => id).join();
    if (ids === askedForIds) return;
    askedForIds = ids;
    try {
      servingId = (await (await request("GET", "/v1/balancer/health")).json()).id;
    } catch (error) {
      // A node answers with an error. Without any answer, the next report repeats the question.
      if (!error.status) askedForIds = "";
    }
  }

  function drawBalancers(balancers) {
    const create = () => createBox(htmlElement("strong"), htmlElement("p", { class: "links" }, htmlElement("a", {}, "Open the site"), htmlElement("a", {}, "Statistics")));
    syncChildren(balancerTier.list, balancers, ({ id }) => id, create, (box, balancer) => {
      updateBox(box, balancerBox(balancer));
      const [siteLink, statsLink] = box.lastChild.children;
      const servesPage = balancer.id === servingId;
      setAttribute(box.lastChild, "hidden", balancer.health === "up" ? null : "");
      setAttribute(siteLink, "hidden", hasSite(balancer) ? null : "");
      setAttribute(siteLink, "href", balancer.site && listenerUrl(balancer, balancer.site.listener, servesPage));
      setAttribute(statsLink, "href", listenerUrl(balancer, balancer.stats, servesPage));
    });
  }

  function drawWebApps(sites) {
    const boxes = webAppBoxes(sites);
    syncChildren(webTier.list, boxes, ({ key }) => key, () => createBox(htmlElement("strong")), updateBox);
    setText(webTier.note, webAppNote(sites, boxes.length));
    setAttribute(webTier.note, "class", !boxes.length && sites.some((site) => site.state === "down") ? "bad" : "soft");
    updateArrow(webArrow, sites);
  }

  function drawNodes(members, stores) {
    const create = ({ key }) => createBox(htmlElement("a", { href: "#/", onclick: (event) => (event.preventDefault(), showCard({ id: key })) }));
    syncChildren(nodeTier.list, members.map(nodeBox), ({ key }) => key, create, updateBox);
    updateArrow(nodeArrow, stores);
  }

  function update({ balancers = [], members }) {
    element.hidden = !balancers.length;
    if (element.hidden) return;

    // The figures of a balancer that no longer reports are out of date.
    const running = balancers.filter(({ health }) => health === "up");
    findServingBalancer(running);
    drawBalancers(balancers);
    webBranch.hidden = !balancers.some(hasSite);
    drawWebApps(running.flatMap(({ site }) => site ?? []));
    drawNodes(members, running.map(({ store }) => store));
  }

  return { element, update };
}
