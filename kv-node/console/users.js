// Users, roles and their permissions.

import { decodeBytes, encode, etcd, isAboutLogin, isTemporary, nameOf, prefixEnd, reason, Refused, visible } from "./api.js";
import { action, command, endpoints, h, say } from "./dom.js";
import { curlEtcd, quorate } from "./shell.js";

export function open(root, app) {
  const state = h("p", { class: "soft" }, "Loading …");
  const toggle = h("div", {});
  const users = h("ul", { class: "plain" });
  const roles = h("ul", { class: "plain" });
  root.append(
    h("header", { class: "state" }, h("h1", {}, "Users"), state),
    h("div", { class: "toolbar" }, addUser(), addRole(), toggle),
    endpoints(),
    h("div", { class: "columns" }, h("section", { class: "card" }, h("h2", {}, "Users"), users), h("section", { class: "card" }, h("h2", {}, "Roles"), roles)),
  );

  /**
   * A button for a change, which asks for confirmation and for the fields. `line` is the equivalent command, if there is one. `call` gets the answers.
   */
  function change(name, line, { title, explained, fields = [], call, button = name, style }) {
    async function run() {
      if (!(await app.unlock())) return;
      const answer = await app.ask(title, [explained, line && command(line)].filter(Boolean), fields, button);
      if (!answer) return;
      await app.attempt(() => call(answer));
      await start();
    }
    return action(name, line, run, style);
  }

  /** A button that takes something away with one request, which is also its command if `line` is null. */
  function removal(name, line, [method, message], texts) {
    return change(name, line ?? curlEtcd(method, message), { ...texts, call: () => etcd(method, message) });
  }

  async function load() {
    const status = await etcd("auth/status");
    say(state, status.enabled ? "Authentication is enabled: every request needs a user." : "Authentication is disabled: everybody can do everything.");
    toggle.replaceChildren(authentication(status.enabled));
    const [{ users: names = [] }, { roles: kinds = [] }] = await Promise.all([etcd("auth/user/list"), etcd("auth/role/list")]);
    const details = await Promise.all(names.map((name) => etcd("auth/user/get", { name })));
    users.replaceChildren(...names.map((name, at) => user(name, details[at].roles ?? [], kinds)));
    const granted = await Promise.all(kinds.map((role) => etcd("auth/role/get", { role })));
    roles.replaceChildren(...kinds.map((name, at) => role(name, granted[at].perm ?? [])));
    if (!names.length) users.append(h("li", { class: "soft" }, "There are no users."));
    if (!kinds.length) roles.append(h("li", { class: "soft" }, "There are no roles."));
  }

  function authentication(isEnabled) {
    if (isEnabled) {
      return change("Disable authentication", "quorate auth disable", {
        title: "Disable authentication?",
        explained: "Everybody who reaches a node can then read and change everything.",
        call: () => etcd("auth/disable"),
        button: "Disable",
      });
    }
    return change("Enable authentication", "quorate auth enable", {
      title: "Enable authentication?",
      explained: "This needs a user root with the role root. Programs without a user are rejected from then on.",
      call: () => etcd("auth/enable"),
      button: "Enable",
    });
  }

  function user(name, own, kinds) {
    const others = [...new Set([...kinds, "root"])].filter((kind) => !own.includes(kind));
    const grant = () =>
      change("Grant a role", quorate("user grant-role", [name, "ROLE"]), {
        title: `Grant a role to ${name}`,
        fields: [["role", "Role", { options: others }]],
        call: ({ role }) => etcd("auth/user/grant", { user: name, role }),
        button: "Grant",
      });
    const revoke = (role) =>
      removal(`Revoke ${role}`, quorate("user revoke-role", [name, role]), ["auth/user/revoke", { name, role }], {
        title: `Take the role ${role} from ${name}?`,
        button: "Revoke",
      });
    const password = change("Password", quorate("user passwd", [name]), {
      title: `New password for ${name}`,
      explained: "All its tokens become invalid.",
      fields: [["password", "Password", { type: "password", required: true, autocomplete: "new-password" }]],
      call: (answer) => etcd("auth/user/changepw", { name, password: answer.password }),
      button: "Change",
    });
    const remove = removal("Delete", quorate("user delete", [name]), ["auth/user/delete", { name }], {
      title: `Delete the user ${name}?`,
      style: "quiet danger",
    });
    const roles = own.length ? own.join(", ") : "no role";
    return h("li", {}, h("p", {}, h("strong", {}, name), h("span", { class: "soft" }, ` · ${roles}`)), others.length > 0 && grant(), own.map(revoke), password, remove);
  }

  function role(name, permissions) {
    const grant = () =>
      change("Add a permission", quorate("role grant-permission", [name, "readwrite", "KEY"], "--prefix"), {
        title: `Permission for ${name}`,
        explained: "Leave the key empty for all keys. Without --prefix, the command is for KEY only; with a second key, for the range up to it.",
        fields: [["kind", "Allow to", { options: ["READWRITE", "READ", "WRITE"] }], ["which", "For", { options: Object.keys(RANGES) }], ["key", "Key"], ["end", "End of the range, which is not part of it; empty for all later keys"]],
        call: ({ kind, which, key, end }) => {
          // It would be ignored, and the permission be for other keys than expected.
          if (end && which !== RANGE) throw new Refused(400, { message: "Only a range has an end." });
          return etcd("auth/role/grant", { name, perm: { permType: kind, ...RANGES[which](key, end) } });
        },
        button: "Grant",
      });
    const revoke = (one) =>
      removal("Revoke", revocation(name, one), ["auth/role/revoke", { role: name, key: one.key, range_end: one.range_end }], {
        title: "Revoke this permission?",
        explained: permission(one),
      });
    const remove = removal("Delete", quorate("role delete", [name]), ["auth/role/delete", { role: name }], {
      title: `Delete the role ${name}?`,
      style: "quiet danger",
    });
    const list = permissions.map((one) => [h("p", { class: "soft" }, permission(one)), revoke(one)]);
    return h("li", {}, h("p", {}, h("strong", {}, name)), name === "root" ? h("p", { class: "soft" }, "everything") : [...list.flat(), grant()], remove);
  }

  function addUser() {
    return change("Add a user", "quorate user add NAME", {
      title: "Add a user",
      explained: "Without a password, the user can only log in with a certificate.",
      fields: [["name", "Name", { required: true }], ["password", "Password", { type: "password", autocomplete: "new-password" }]],
      call: ({ name, password }) => etcd("auth/user/add", { name, password, options: { no_password: !password } }),
      button: "Add",
      style: "",
    });
  }

  function addRole() {
    return change("Add a role", "quorate role add NAME", {
      title: "Add a role",
      explained: "Roles contain permissions, and users have roles.",
      fields: [["name", "Name", { required: true }]],
      call: ({ name }) => etcd("auth/role/add", { name }),
      button: "Add",
      style: "",
    });
  }

  let isIncomplete = false;
  function start() {
    isIncomplete = false;
    return load().catch((error) => {
      say(state, isAboutLogin(error) ? "Log in to see users and roles." : reason(error));
      isIncomplete = isTemporary(error);
    });
  }
  start();
  return { update: () => isIncomplete && start() };
}

/** The byte 0 as base64. */
const ZERO = "AA==";
const RANGE = "the keys from this one on";
/** The keys of a new permission, by the choice in its form. Zero bytes stand for the first key and for no end. */
const RANGES = {
  "all keys that begin with this one": (key) => ({ key: key ? encode(key) : ZERO, range_end: prefixEnd(key) }),
  "only this key": (key) => ({ key: encode(key) }),
  [RANGE]: (key, end) => ({ key: key ? encode(key) : ZERO, range_end: end ? encode(end) : ZERO }),
};

const VERBS = { READ: "read", WRITE: "write", READWRITE: "read and write" };

/** `read and write all keys that begin with app/` */
function permission({ permType = "READ", key, range_end }) {
  const [name, end] = [key, range_end].map((bound) => visible(nameOf(decodeBytes(bound))));
  const verb = VERBS[permType];
  if (!range_end) return `${verb} ${name}`;
  if (range_end === ZERO) return !key || key === ZERO ? `${verb} all keys` : `${verb} all keys from ${name} on`;
  return range_end === prefixEnd(decodeBytes(key)) ? `${verb} all keys that begin with ${name}` : `${verb} keys from ${name} to ${end}`;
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
