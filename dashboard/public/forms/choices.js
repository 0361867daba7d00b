// The objects that a field can name. /schema gives each such field one of the keys of SOURCES.

import { readTable } from "../live/cluster.js";

/** @typedef {(row: Fields, vm: Fields) => unknown} Test */

/** @param {string[]} formats @returns {Test} */
const isReadyAs = (...formats) => ({ state, format }) => state === "ready" && formats.includes(format);

/**
 * `VM` in a path stands for the directory of the form's VM. The default column is `name`.
 * @type {Record<string, {path: string, column?: string, test?: Test}>}
 */
const SOURCES = {
  catalogue: { path: "catalogue/list" },
  nodes: { path: "nodes/list" },
  pools: { path: "ipam/list" },
  storage: { path: "storage/list" },
  users: { path: "users/list" },
  images: { path: "images/list", test: ({ state }) => state === "ready" },
  isos: { path: "images/list", test: isReadyAs("iso") },
  "disk-images": { path: "images/list", test: isReadyAs("qcow2", "raw") },
  "job-images": { path: "images/list", test: isReadyAs("kernel", "oci") },
  "other-nodes": { path: "nodes/list", test: ({ name, state }, vm) => state === "up" && name !== vm.node },
  "free-volumes": { path: "volumes/list", test: (volume, vm) => !volume.vm && volume.owner === vm.owner },
  "own-snapshots": { path: "VM/snapshots/list", test: ({ state }) => state === "ready" },
  "own-volumes": { path: "VM/devices", column: "source", test: ({ kind }) => kind === "volume" },
  "own-isos": { path: "VM/devices", column: "source", test: ({ kind, source }) => kind === "cdrom" && source },
  "own-nics": { path: "VM/devices", test: ({ kind }) => kind === "nic" },
  "own-further-nics": { path: "VM/devices", test: ({ kind, name }) => kind === "nic" && name !== "net" },
};

/** @param {Field} field @param {Fields} vm */
export async function readChoices({ choices, keywords = [] }, vm) {
  if (!choices) return keywords;
  const { path, column = "name", test } = SOURCES[choices];
  const rows = await readTable(path.replace("VM", `vms/${vm.id}`));
  return rows.filter((row) => !test || test(row, vm)).map((row) => row[column]);
}
