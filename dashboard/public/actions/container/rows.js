// A container's variables, mounts and ports as the rows of a form, and the attributes that those stand for.

/** The `source` of a row whose secret or volume the form creates. No object can have this name. */
export const NEW = "+";
const VOLUME_NAME_LENGTH_MAX = 20;
const SECRET_NAME_LENGTH_MAX = 63;
const NEW_VOLUME_SIZE = "10G";

/** @typedef {{variables: Fields[], mounts: Fields[], ports: Fields[]}} Rows */

let lastId = 0;

/**
 * `source` is empty for a plain `value`, and otherwise names a secret. `secret` is the value of a new one.
 * @param {Fields} values
 * @returns {Fields}
 */
export const variableRow = (values = {}) =>
  ({ id: String(++lastId), name: "", source: "", value: "", secret: "", newName: "", place: "", ...values });

/** `source` names a volume. @param {Fields} values @returns {Fields} */
export const mountRow = (values = {}) =>
  ({ id: String(++lastId), path: "", source: NEW, newName: "", size: NEW_VOLUME_SIZE, mode: "", ...values });

/** A port without `host` is not published. @param {Fields} values @returns {Fields} */
export const portRow = (values = {}) => ({ id: String(++lastId), guest: "", host: "", ...values });

/** What the image declares. The ids are the same in every call. @param {ImageView} image */
export function rowsOfImage({ volumes, ports }) {
  return {
    mounts: volumes.map((path) => mountRow({ id: `image ${path}`, path })),
    ports: ports.map((port) => portRow({ id: `image ${port}`, guest: port.replace(/\/tcp$/, "") })),
  };
}

/** @param {string[][]} env the names and values @param {Fields} spec @returns {Rows} */
export function rowsOfVm(env, spec) {
  /** @param {string | undefined} lines */
  const items = (lines) => (lines ? lines.split("\n").map((item) => item.split(":")) : []);
  const plain = env.map(([name, value]) => variableRow({ name, value }));
  const secret = items(spec.secret).map(([name, source, ...place]) =>
    variableRow({ name, source, place: place.join(":") }));
  const mounts = items(spec.mount).map(([source, path, mode = ""]) => mountRow({ source, path, mode }));
  return { variables: [...plain, ...secret], mounts, ports: [] };
}

/** The rows for pasted `NAME=VALUE` lines. None unless all lines have that form. @param {string} text */
export function pastedVariables(text) {
  const lines = text.split(/[\r\n]+/).filter((line) => line.trim() !== "" && !line.startsWith("#"));
  if (!lines.every((line) => /^\w[\w.-]*=/.test(line))) return [];
  return lines.map((line) => line.split("=")).map(([name, ...parts]) => variableRow({ name, value: parts.join("=") }));
}

/** @param {string} text @param {number} lengthMax */
const asName = (text, lengthMax) =>
  text.toLowerCase().replace(/[^a-z0-9]+/g, "-").slice(0, lengthMax).replace(/^-|-$/g, "");

/** As in `db-postgres-password`. @param {string} vm @param {Fields} row */
export const suggestedSecret = (vm, row) => asName(`${vm}-${row.name}`, SECRET_NAME_LENGTH_MAX);

/** As in `db-data`. No two rows get the same. @param {string} vm @param {Fields} row @param {Fields[]} mounts */
export function suggestedVolume(vm, row, mounts) {
  /** @param {Fields} mount */
  const nameOf = ({ path }) =>
    asName(`${vm}-${path.split("/").filter(Boolean).at(-1) ?? ""}`, VOLUME_NAME_LENGTH_MAX);
  const name = nameOf(row);
  const position = mounts.filter((other) => nameOf(other) === name).indexOf(row);
  if (position === 0) return name;
  const suffix = `-${position + 1}`;
  return name.slice(0, VOLUME_NAME_LENGTH_MAX - suffix.length) + suffix;
}

/** The VM's attributes, and the secrets and volumes to create first. @param {string} vm @param {Rows} rows */
export function planOf(vm, { variables, mounts, ports }) {
  /** @type {Assignment[]} */
  const attributes = [];
  const secrets = [];
  const volumes = [];
  for (const row of variables.filter(({ name }) => name.trim() !== "")) {
    const variable = row.name.trim();
    if (row.source === "") {
      attributes.push(["env", `${variable}${row.value.includes("\n") ? ":=" : "="}${row.value}`]);
    } else if (row.source === NEW) {
      const name = row.newName.trim() || suggestedSecret(vm, row);
      secrets.push({ name, value: row.secret });
      attributes.push(["secret", `${variable}:${name}`]);
    } else {
      attributes.push(["secret", [variable, row.source, row.place.trim()].filter(Boolean).join(":")]);
    }
  }
  for (const row of mounts.filter(({ path }) => path.trim() !== "")) {
    const name = row.source === NEW ? row.newName.trim() || suggestedVolume(vm, row, mounts) : row.source;
    if (row.source === NEW) volumes.push({ name, size: row.size.trim() });
    attributes.push(["mount", [name, row.path.trim(), row.mode].filter(Boolean).join(":")]);
  }
  for (const { host, guest } of ports) {
    if (host.trim() !== "") attributes.push(["publish", `${host.trim()}:${guest.trim()}`]);
  }
  return { attributes, secrets, volumes };
}

/**
 * The lists that differ, each in full. An empty value clears one.
 * @param {Assignment[]} old
 * @param {Assignment[]} now
 */
export function changedLists(old, now) {
  /** @type {Assignment[]} */
  const changes = [];
  for (const list of new Set([...old, ...now].map(([name]) => name))) {
    const [before, after] = [old, now].map((all) => all.filter(([name]) => name === list));
    if (JSON.stringify(before) === JSON.stringify(after)) continue;
    if (after.length === 0) changes.push([list, ""]);
    changes.push(...after);
  }
  return changes;
}
