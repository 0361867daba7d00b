// The USB and PCI devices that VMs can be given, and those that a node has.

import { CreateButton } from "../actions/create-button.js";
import { namedVerbs } from "../actions/verbs.js";
import { hostdevs, USAGE_INTERVAL_MS } from "../live/cluster.js";
import { useFile } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { parseTable } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { card, emptyState, link, pageHeader, whenLoaded } from "../ui/layout.js";
import { actionsColumn, NAME_COLUMN, table } from "../ui/table.js";
import { h } from "../vendor/preact.js";

/** The values of a key that `status` repeats. @param {string} tag @param {string} [text] */
const paragraphs = (tag, text) => text?.split("\n").map((line) => el(tag, line));

/** @param {string} vm a name or a number */
const vmLink = (vm) => link(`vms/${vm}`, vm);

/** @type {Column[]} */
const COLUMNS = [
  NAME_COLUMN,
  {
    key: "device",
    title: "Devices",
    cell: ({ device, warning }) => [paragraphs("p", device), paragraphs("p.muted", warning)],
  },
  { key: "users", title: "Users", isOptional: true, cell: ({ users }) => users ?? "admins only" },
  { key: "vms", title: "VMs", isOptional: true, cell: ({ vms }) => vms && el(".row", vms.split(",").map(vmLink)) },
  actionsColumn((hostdev) => namedVerbs("hostdevs", hostdev, ["add", "remove", "set", "delete"])),
];

/** @type {Column[]} */
const INVENTORY_COLUMNS = [
  { key: "address", title: "Address", cell: ({ bus, address }) => `${bus.toUpperCase()} ${address}` },
  { key: "description", title: "Device" },
  { key: "model", title: "Id", isOptional: true },
  { key: "serial", title: "Serial", isOptional: true },
  { key: "group", title: "IOMMU group", isNumeric: true, isOptional: true },
  { key: "driver", title: "Driver", isOptional: true },
  { key: "hostdev", title: "Hostdev", cell: ({ hostdev }) => hostdev && link("hostdevs", hostdev) },
  { key: "vm", title: "VM", cell: ({ vm }) => vm && vmLink(vm) },
];

export function HostdevsPage() {
  const advice = "A node's page lists its USB and PCI devices.";
  return [
    pageHeader({ title: "Devices", subtitle: "USB and PCI devices for VMs. Give one under its VM's Hardware" },
      h(CreateButton, { kind: "hostdevs" })),
    el(".card", whenLoaded(useStore(hostdevs), (rows) =>
      (rows.length > 0 ? table(COLUMNS, rows) : emptyState("hostdevs", "No hostdevs yet", advice)))),
  ];
}

/** @param {{object: string}} props the node's directory */
export function NodeDevices({ object }) {
  const { data: devices = [] } = useFile(object, "hostdevs", parseTable, { everyMs: USAGE_INTERVAL_MS });
  // A table knows its rows by `id`, which two devices of one model share.
  const rows = devices.map((device) => ({ ...device, model: device.id, id: device.address }));
  return rows.length > 0 && card("USB and PCI devices", table(INVENTORY_COLUMNS, rows));
}
