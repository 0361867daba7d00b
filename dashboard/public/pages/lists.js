// The pages that are one short table: storage and address pools.

import { CreateButton } from "../actions/create-button.js";
import { namedVerbs } from "../actions/verbs.js";
import { pools, storages } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { el } from "../ui/element.js";
import { link, pageHeader, whenLoaded } from "../ui/layout.js";
import { badge } from "../ui/states.js";
import { actionsColumn, NAME_COLUMN, sizeColumn, table } from "../ui/table.js";
import { h } from "../vendor/preact.js";

/** @type {Column[]} */
const STORAGE_COLUMNS = [
  NAME_COLUMN,
  { key: "health", title: "Health", cell: ({ health, error }) => [badge(health), error && el("p.muted", error)] },
  { key: "driver", title: "Driver", isOptional: true },
  { key: "disks", title: "Disks", isNumeric: true },
  sizeColumn("allocated", "Allocated"),
  sizeColumn("used", "Used"),
  sizeColumn("size", "Size"),
  actionsColumn((storage) => namedVerbs("storage", storage, ["set", "forget", "delete"])),
];

/** @type {Column[]} */
const POOL_COLUMNS = [
  NAME_COLUMN,
  { key: "network", title: "Network" },
  { key: "gateway", title: "Gateway", isOptional: true },
  { key: "used", title: "Used", isNumeric: true, cell: ({ name, used }) => link(`vms?filter=pool=${name}`, used) },
  { key: "size", title: "Size", isNumeric: true, isOptional: true },
  actionsColumn((pool) => namedVerbs("ipam", pool, ["set", "delete"])),
];

export function StoragePage() {
  return [
    pageHeader({ title: "Storage", subtitle: "Where disks are kept. Move one under its VM's Hardware" },
      h(CreateButton, { kind: "storage" })),
    el(".card", whenLoaded(useStore(storages), (rows) => table(STORAGE_COLUMNS, rows))),
  ];
}

export function PoolsPage() {
  return [
    pageHeader({ title: "Pools", subtitle: "The networks that VMs get their addresses from" },
      h(CreateButton, { kind: "ipam" })),
    el(".card", whenLoaded(useStore(pools), (rows) => table(POOL_COLUMNS, rows))),
  ];
}
