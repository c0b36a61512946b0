// Parses the keys below `services/`. This detects only obvious mistakes; the balancer has the full
// rules (loadbalancer/src/services).
//
// An announcement, `services/NAME/INSTANCE`, has the address of an instance. A reservation,
// `services/NAME`, reserves URL paths for a service.

import { decodeBytes as base64ToBytes } from "./api.js";
import { fromBytes, isUtf8 } from "./text.js";

export const PREFIX = "services/";
const SERVICE_NAME = /^[A-Za-z0-9._-]+$/;
const VALID_PATH = /^\/[^*\s]*$/;
const KNOWN_FIELDS = ["address", "path", "timeout", "host", "name", "health", "protocol"];
const PROTOCOLS = ["http", "http2", "grpc"];
const EXAMPLE_VALUE = '{"address": "http://10.0.0.7:3000"}';
/** How many unknown fields get a warning, and how much of their names it shows. */
const UNKNOWN_FIELDS_MAX = 3;
const FIELD_NAME_CHARS_MAX = 64;
/** The encodings that a byte order mark can name, by its first byte. */
const BOM_ENCODINGS = { 0xff: "utf-16le", 0xfe: "utf-16be" };

const trimmedText = (value) => (typeof value === "string" ? value.trim() : "");

/** The field `path` may be missing, a single path or a list. */
function pathsOf({ path }) {
  if (path === undefined || path === null) return [];
  return Array.isArray(path) ? path : [path];
}

/** The fields of a value, or null if it is not a JSON object. */
function parseFields(value) {
  try {
    const fields = JSON.parse(new TextDecoder(BOM_ENCODINGS[value[0]] ?? "utf-8").decode(value));
    return typeof fields === "object" && !Array.isArray(fields) ? fields : null;
  } catch {
    return null;
  }
}

/** What is wrong with an address, or null. It is not quoted, because it may contain a password. */
function addressError(address) {
  if (address === undefined || address === null) return "The address is missing.";
  // After an optional scheme: a host name or an IPv6 address in brackets, each with an optional
  // port, or a bare IPv6 address.
  const isHostAndPort = /^(https?:\/\/)?([\w.%-]+(:\+?\d+)?|\[[\w.:%-]+\](:\+?\d+)?|[\da-f]*:[\da-f]*:[\da-f:.]*)\/*$/i.test(trimmedText(address));
  return isHostAndPort ? null : 'The address must be a host and a port, such as "http://10.0.0.7:3000", without a path or a user.';
}

/** Why a key is neither an announcement nor a reservation, or null. */
function validationError(service, isInstance, fields) {
  if (!SERVICE_NAME.test(service)) return "The key must have the form services/NAME/INSTANCE, with only letters, digits, dots, - and _ in NAME.";
  if (!fields) return `The value must be a JSON object such as ${EXAMPLE_VALUE}.`;
  if (!pathsOf(fields).every((path) => VALID_PATH.test(trimmedText(path)))) return 'A path must begin with a slash, such as "/admin", and contain no wildcards or spaces.';
  if ((fields.timeout ?? null) !== null && typeof fields.timeout !== "string") return 'The timeout must be a string with a unit, such as "5s".';
  if (isInstance) return addressError(fields.address);
  return (fields.address ?? null) === null ? null : `This key reserves paths. An address belongs in a key below ${PREFIX}${service}/.`;
}

/**
 * The protocol and the health path that take effect. Mistakes in them, and unknown fields, leave
 * the announcement valid, and cause `warnings`.
 */
function effectiveSettings(fields) {
  const requestedProtocol = trimmedText(fields.protocol).toLowerCase();
  const protocol = PROTOCOLS.includes(requestedProtocol) ? requestedProtocol : "http";
  const health = protocol !== "grpc" && trimmedText(fields.health).startsWith("/") ? trimmedText(fields.health) : "";

  const warnings = [
    fields.protocol && protocol !== requestedProtocol && "The field protocol has no effect: use http, http2 or grpc.",
    fields.health && !health && `The field health has no effect: ${protocol === "grpc" ? "gRPC has its own health service" : "use a path such as /healthz"}.`,
    ...Object.keys(fields).filter((name) => !KNOWN_FIELDS.includes(name)).slice(0, UNKNOWN_FIELDS_MAX).map((name) => `The field ${name.slice(0, FIELD_NAME_CHARS_MAX)} has no effect.`),
  ];
  return { protocol, health, warnings: warnings.filter(Boolean) };
}

const FNV_OFFSET_BASIS = 0x811c9dc5;
const FNV_PRIME = 0x01000193;

/**
 * The FNV-1a hash of an instance's key. A balancer reports health by this tag, because that report
 * needs no login and must not reveal names.
 */
const instanceTag = (key) => key.reduce((hash, byte) => Math.imul(hash ^ byte, FNV_PRIME), FNV_OFFSET_BASIS) >>> 0;

/**
 * Parses a key-value pair of etcd's JSON API. Returns an instance, a reservation (whose `address`
 * is empty), or a rejected entry with an `error`.
 */
function parseEntry(kv) {
  const bytes = base64ToBytes(kv.key);
  const key = fromBytes(bytes);
  const [service, ...instanceParts] = key.slice(PREFIX.length).split("/");
  const fields = parseFields(base64ToBytes(kv.value));

  const commonFields = { id: `${kv.key} ${kv.mod_revision}`, key, service, lease: kv.lease ?? null };
  // `fromBytes` keeps invalid bytes as lone surrogates, which `isUtf8` looks for.
  const error = isUtf8(key) ? validationError(service, instanceParts.length > 0, fields) : "The key must be UTF-8.";
  if (error) return { ...commonFields, error };

  const address = trimmedText(fields.address);
  return {
    ...commonFields,
    address,
    tag: instanceTag(bytes),
    name: trimmedText(fields.name) || trimmedText(fields.host) || address,
    ...effectiveSettings(fields),
    // `/admin/` is the same path as `/admin`.
    paths: pathsOf(fields).map((path) => path.trim().replace(/(?<=.)\/$/, "")),
  };
}

/** So that `web-2` comes before `web-10`. */
const { compare } = new Intl.Collator("en", { numeric: true });
const byName = (a, b) => compare(a.name, b.name);

function buildService(name, entries) {
  const reservation = entries.find((entry) => !entry.address) ?? null;
  const instances = entries.filter((entry) => entry.address).sort(byName);

  const reserved = new Set(reservation?.paths);
  const announced = new Set(instances.flatMap((entry) => entry.paths));
  const paths = [...new Set([...reserved, ...announced])].sort().map((path) => ({ path, isReserved: reserved.has(path) }));
  return { name, reservation, instances, paths };
}

/**
 * Sorts keys into `services`, each with its reservation, instances and paths, and those that are
 * `rejected`.
 */
export function groupByService(kvs) {
  const entries = kvs.map(parseEntry);
  const groups = new Map();
  for (const entry of entries.filter((entry) => !entry.error)) {
    if (!groups.has(entry.service)) groups.set(entry.service, []);
    groups.get(entry.service).push(entry);
  }

  const services = [...groups].map(([name, group]) => buildService(name, group));
  return { services: services.sort(byName), rejected: entries.filter((entry) => entry.error) };
}
