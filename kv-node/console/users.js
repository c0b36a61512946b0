// Users, roles and their permissions.

import { ownRoles } from "./access.js";
import { decodeBytes, encode, etcd, isAboutLogin, isDenied, isTemporary, prefixEnd, reason, Refused, userName } from "./api.js";
import { h, keep, number, say } from "./dom.js";
import { oneTabStop } from "./focus.js";
import { curlEtcd, quorate } from "./shell.js";
import { change, matches, menu, omitted, row, searchField, table } from "./table.js";
import { fromBytes, visible } from "./text.js";

/** Number of users, and of roles, that are shown. Each takes a request. */
const ROWS_MAX = 100;
/** Number of roles of a user, and of permissions of a role, that are shown at first. */
const ITEMS_MAX = 20;
/** With more roles than this, a role is typed and not chosen. */
const OPTIONS_MAX = 500;
/** Pause before a search, so that typing causes few requests. */
const SEARCH_MS = 200;

const USERS = {
  things: "users",
  columns: ["User", "Roles"],
  get: async (name) => (await etcd("auth/user/get", { name })).roles ?? [],
  describe: (role) => role,
  draw: (_, roles) => [roles.length ? roles.map(visible).join(", ") : h("span", { class: "soft" }, "no role")],
  actions: userActions,
};

const ROLES = {
  things: "roles",
  columns: ["Role", "Permissions"],
  get: async (role) => (await etcd("auth/role/get", { role })).perm ?? [],
  describe: permission,
  draw: (name, all) => (name === "root" ? ["full access"] : all.length ? permissions(all) : [h("span", { class: "soft" }, "no permission")]),
  actions: roleActions,
};

export function open(root, app) {
  const state = h("p", { class: "soft" }, "Loading …");
  const search = searchField("Search users and roles", later);
  const button = (title, style, what) => h("button", { type: "button", class: style, onclick: () => run(what()) }, title);
  const toggle = button("", "quiet", () => (isEnabled ? DISABLE : ENABLE));
  toggle.hidden = true;
  const page = { run, roles: [] };
  const [users, roles] = [USERS, ROLES].map((kind) => listing(kind, search, page));
  const toolbar = h("div", { class: "toolbar" }, search, button("Add a user", "", () => ADD_USER), button("Add a role", "", () => ADD_ROLE), toggle);
  const accounts = h("div", { class: "accounts" }, users.element, roles.element);
  root.append(h("header", { class: "state" }, h("h1", {}, "Users"), state), toolbar, accounts);
  let isEnabled = false;
  let isIncomplete = false;
  let timer = null;

  async function run(what) {
    if (await change(app, what)) await load().catch(fail);
  }

  async function load() {
    isIncomplete = false;
    isEnabled = Boolean((await etcd("auth/status")).enabled);
    say(state, isEnabled ? "Authentication is enabled: all clients must log in." : "Authentication is disabled: all clients have full access.");
    say(toggle, isEnabled ? "Disable authentication" : "Enable authentication");
    toggle.hidden = false;
    const [{ users: names = [] }, { roles: kinds = [] }] = await Promise.all([etcd("auth/user/list"), etcd("auth/role/list")]).catch(ownAccount);
    page.roles = kinds;
    await Promise.all([users.replace(names), roles.replace(kinds)]);
  }

  /** Stands in for the lists of users and roles, which only administrators may read. */
  async function ownAccount(error) {
    if (!isDenied(error)) throw error;
    const names = userName() ? [userName()] : [];
    say(state, `Managing users requires the root role.${names.length ? " These are your own roles and permissions." : ""}`);
    toolbar.hidden = true;
    accounts.hidden = !names.length;
    accounts.classList.add("own");
    return [{ users: names }, { roles: await ownRoles() }];
  }

  function later() {
    clearTimeout(timer);
    timer = setTimeout(() => Promise.all([users.draw(), roles.draw()]).catch(fail), SEARCH_MS);
  }

  function fail(error) {
    say(state, isAboutLogin(error) ? "Log in to see users and roles." : reason(error));
    isIncomplete = isTemporary(error);
  }

  load().catch(fail);
  return { update: () => isIncomplete && load().catch(fail), leave: () => clearTimeout(timer) };
}

/** The table of users or of roles. The API lists only names, so the items of each, its roles or permissions, are loaded when it is shown. */
function listing({ things, columns, get, describe, draw: cell, actions }, search, page) {
  const rows = oneTabStop(h("tbody", {}));
  const note = h("p", { class: "soft", role: "status" });
  let names = null;
  let loaded = new Map();
  let drawing = 0;

  async function draw() {
    if (!names) return;
    const [own, known] = [++drawing, loaded];
    // A search in the items would miss those that are not loaded.
    const isWhole = names.length <= ROWS_MAX;
    const named = isWhole ? names : names.filter((name) => matches(search, [name]));
    const first = named.slice(0, ROWS_MAX);
    await Promise.all(first.filter((name) => !known.has(name)).map(async (name) => known.set(name, await get(name))));
    if (own !== drawing) return;
    const shown = first.filter((name) => matches(search, [name, ...known.get(name).map(describe)]));
    const create = (name) => row(columns, menu(`${columns[0].toLowerCase()} ${visible(name)}`, () => entries(name)));
    keep(rows, shown, (name) => name, create, (element, name) => update(element, name, known.get(name)));
    const hint = isWhole ? "" : ` With so many ${things}, only names are searched.`;
    say(note, omitted(things, names.length, isWhole ? shown.length : named.length, shown.length) + hint);
  }

  function entries(name) {
    const all = actions(name, loaded.get(name) ?? [], page.roles).filter(Boolean);
    return all.map(([title, what, style]) => [title, () => page.run(what), style]);
  }

  function update(element, name, items, count = ITEMS_MAX) {
    say(element.firstChild, visible(name));
    const more = h("button", { type: "button", class: "quiet", onclick: () => update(element, name, items, Infinity) }, `Show all ${number(items.length)}`);
    element.children[1].replaceChildren(...cell(name, items.slice(0, count)), items.length > count ? h("div", {}, more) : "");
  }

  function replace(all) {
    [names, loaded] = [all, new Map()];
    return draw();
  }

  return { element: h("section", { class: "card", "aria-label": things }, table(columns, rows), note), draw, replace };
}

// --- Changes ---------------------------------------------------------------------------------------------------------

const ENABLE = {
  title: "Enable authentication?",
  explained: "The root user must exist and have the root role. Unauthenticated requests will be rejected.",
  line: "quorate auth enable",
  call: () => etcd("auth/enable"),
  button: "Enable",
};

const DISABLE = {
  title: "Disable authentication?",
  explained: "Anyone who can connect to a node will have full access.",
  line: "quorate auth disable",
  call: () => etcd("auth/disable"),
  button: "Disable",
};

const ADD_USER = {
  title: "Add a user",
  explained: "Without a password, the user can only log in with a certificate.",
  line: "quorate user add NAME",
  fields: [["name", "Name", { required: true }], ["password", "Password", { type: "password", autocomplete: "new-password" }]],
  call: ({ name, password }) => etcd("auth/user/add", { name, password, options: { no_password: !password } }),
  button: "Add",
};

const ADD_ROLE = {
  title: "Add a role",
  explained: "Roles contain permissions, and users have roles.",
  line: "quorate role add NAME",
  fields: [["name", "Name", { required: true }]],
  call: ({ name }) => etcd("auth/role/add", { name }),
  button: "Add",
};

/** A change that takes something away with one request, which is also its command if `line` is null. `message` and `line` get the answers. */
const removal = (method, message, line) => ({
  line: (answers) => line(answers) ?? curlEtcd(method, message(answers)),
  call: (answers) => etcd(method, message(answers)),
});

const choice = (roles) => ({ options: roles.map((role) => [role, visible(role)]) });

function userActions(name, own, kinds) {
  const others = [...new Set([...kinds, "root"])].filter((kind) => !own.includes(kind));
  const grant = {
    title: `Grant a role to ${name}`,
    line: ({ role }) => quorate("user grant-role", [name, role || "ROLE"]),
    fields: [["role", "Role", others.length > OPTIONS_MAX ? { required: true } : choice(others)]],
    call: ({ role }) => etcd("auth/user/grant", { user: name, role }),
    button: "Grant",
  };
  const revoke = {
    title: `Revoke a role from ${name}`,
    fields: [["role", "Role", choice(own)]],
    ...removal("auth/user/revoke", ({ role }) => ({ name, role }), ({ role }) => quorate("user revoke-role", [name, role])),
    button: "Revoke",
  };
  const password = {
    title: `New password for ${name}`,
    explained: "All its tokens become invalid.",
    line: quorate("user passwd", [name]),
    fields: [["password", "Password", { type: "password", required: true, autocomplete: "new-password" }]],
    call: (answer) => etcd("auth/user/changepw", { name, password: answer.password }),
    button: "Change",
  };
  const remove = { title: `Delete the user ${name}?`, ...removal("auth/user/delete", () => ({ name }), () => quorate("user delete", [name])), button: "Delete" };
  return [others.length > 0 && ["Grant a role", grant], own.length > 0 && ["Revoke a role", revoke], ["Change the password", password], ["Delete the user", remove, "danger"]];
}

function roleActions(name, own) {
  const grant = {
    title: `Permission for ${name}`,
    explained: "Leave the key empty for all keys. Without --prefix, the command is for KEY only; with a second key and --range, for the range up to it. An empty KEY needs --yes.",
    line: quorate("role grant-permission", [name, "readwrite", "KEY"], "--prefix"),
    fields: [["kind", "Access", { options: ["READWRITE", "READ", "WRITE"] }], ["which", "Scope", { options: Object.keys(RANGES) }], ["key", "Key"], ["end", "Range end (exclusive; leave empty for no limit)"]],
    call: ({ kind, which, key, end }) => {
      // It would be ignored, and the permission be for other keys than expected.
      if (end && which !== RANGE) throw new Refused(400, { message: "Only a range has an end." });
      return etcd("auth/role/grant", { name, perm: { permType: kind, ...RANGES[which](key, end) } });
    },
    button: "Grant",
  };
  const revoke = {
    title: `Revoke a permission from ${name}`,
    fields: [["at", "Permission", { options: own.map((one, at) => [at, permission(one)]) }]],
    ...removal("auth/role/revoke", ({ at }) => ({ role: name, key: own[at].key, range_end: own[at].range_end }), ({ at }) => revocation(name, own[at])),
    button: "Revoke",
  };
  const remove = { title: `Delete the role ${name}?`, ...removal("auth/role/delete", () => ({ role: name }), () => quorate("role delete", [name])), button: "Delete" };
  return [name !== "root" && ["Add a permission", grant], own.length > 0 && ["Revoke a permission", revoke], ["Delete the role", remove, "danger"]];
}

// --- Permissions -----------------------------------------------------------------------------------------------------

/** The byte 0 as base64. */
const ZERO = "AA==";
const RANGE = "a range starting at this key";
/** The keys of a new permission, by the choice in its form. Zero bytes stand for the first key and for no end. */
const RANGES = {
  "all keys with this prefix": (key) => ({ key: key ? encode(key) : ZERO, range_end: prefixEnd(key) }),
  "only this key": (key) => ({ key: encode(key) }),
  [RANGE]: (key, end) => ({ key: key ? encode(key) : ZERO, range_end: end ? encode(end) : ZERO }),
};

const VERBS = { READWRITE: "read and write", READ: "read", WRITE: "write" };

/** The keys of a permission: words and names in turn, as in `["keys from ", "a", " to ", "b"]`. `before` and `after` stand around a prefix. */
function scope({ key, range_end }, [before, after]) {
  const [name, end] = [key, range_end].map((bound) => visible(fromBytes(decodeBytes(bound))));
  if (!range_end) return ["", name];
  if (range_end === ZERO) return !key || key === ZERO ? ["all keys"] : ["all keys from ", name, " on"];
  return range_end === prefixEnd(decodeBytes(key)) ? [before, name, after] : ["keys from ", name, " to ", end];
}

const verbOf = ({ permType = "READ" }) => VERBS[permType];

/** `read and write all keys that begin with app/` */
function permission(one) {
  return `${verbOf(one)} ${scope(one, ["all keys that begin with ", ""]).join("")}`;
}

/** A line for each kind of access, with its keys. */
function permissions(all) {
  const keys = (one) => h("li", { title: permission(one) }, scope(one, ["", "…"]).map((part, at) => (at % 2 ? h("code", {}, part) : part)));
  const groups = Object.values(VERBS).map((verb) => [verb, all.filter((one) => verbOf(one) === verb)]);
  return groups.filter(([, some]) => some.length).map(([verb, some]) => h("div", { class: "access" }, h("span", {}, verb), h("ul", {}, some.map(keys))));
}

/** The command that revokes a permission, or null if arguments cannot name its keys. */
function revocation(role, { key, range_end }) {
  const revoke = (keys, flag) => quorate("role revoke-permission", [role, ...keys], flag);
  const first = decodeBytes(key);
  if (!range_end) return revoke([first]);
  // With these flags, an empty key stands for the byte 0.
  if (key === ZERO && range_end === ZERO) return revoke([""], "--prefix");
  if (key && range_end === ZERO) return revoke([first], "--from-key");
  return key && range_end === prefixEnd(first) ? revoke([first], "--prefix") : revoke([first, decodeBytes(range_end)]);
}
