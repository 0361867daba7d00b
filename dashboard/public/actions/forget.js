// Names what the verb `forget` of a node or a storage gives up.

import { read } from "../tree/client.js";
import { el } from "../ui/element.js";
import { vmName } from "../ui/format.js";
import { notice } from "../ui/layout.js";

/** @param {string} kind @param {string} name @returns {Promise<Child>} */
export async function describeLosses(kind, name) {
  const keys = kind === "nodes" ? ["node", "disk_from"] : ["storage_name"];
  /** @param {Fields} object */
  const isThere = (object) => keys.some((key) => object[key] === name);
  /** A shared disk outlasts its node. @param {Fields} object */
  const losesDisk = (object) => kind === "storage" || object.storage_name === "local";

  /** @type {Fields[][]} */
  const [vms, volumes] = await Promise.all(["vms/json", "volumes/json"].map((path) => read(path).then(JSON.parse)));
  const losses = Object.entries({
    "VMs whose disks and snapshots are given up": vms.filter(isThere).filter(losesDisk).map(vmName),
    "Volumes that are given up": volumes.filter(isThere).filter(losesDisk).map((volume) => volume.name),
    "VMs that may start elsewhere, and so must no longer run there":
      vms.filter((vm) => isThere(vm) && !losesDisk(vm)).map(vmName),
  }).filter(([, names]) => names.length > 0);

  if (losses.length === 0) return el("p", "It has no VMs or volumes, so no data is given up.");
  return [
    notice("This cannot be undone.", "warn"),
    kind === "nodes" && vms.filter(isThere).some(losesDisk)
      && el("p", "To bring its VMs back from their backups, choose Recover first."),
    losses.map(([title, names]) => el("div", el("h3", `${title} (${names.length})`), el("p", names.join(", ")))),
  ];
}
