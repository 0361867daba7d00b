// The pages that are one table: volumes, storage, users and address pools.

import { CreateButton } from "../actions/create.js";
import { Verbs } from "../actions/verbs.js";
import { pools, storages, users, volumes } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { el } from "../ui/element.js";
import { pageHeader, whenLoaded } from "../ui/layout.js";
import { badge } from "../ui/states.js";
import { table } from "../ui/table.js";
import { h } from "../vendor/preact.js";

const PAGES = {
  volumes: {
    heading: { title: "Volumes", subtitle: "Disks that outlive a VM. Attach one from the VM's More menu" },
    list: volumes,
    titles: { state: "State", size: "Size", vm: "VM", node: "Node", owner: "Owner" },
  },
  storage: {
    heading: { title: "Storage", subtitle: "Where disks are kept. Move one from its VM's More menu" },
    list: storages,
    titles: { health: "Health", driver: "Driver", disks: "Disks", allocated: "Allocated", used: "Used", size: "Size" },
  },
  users: {
    heading: { title: "Users", subtitle: "A new user logs in with a token from 'blixard token issue NAME'" },
    list: users,
    titles: { role: "Role", uid: "Unix uid", within: "Confined to" },
  },
  ipam: {
    heading: { title: "Pools", subtitle: "The networks that VMs get their addresses from" },
    list: pools,
    titles: { network: "Network", gateway: "Gateway", used: "Used", size: "Size" },
  },
};

/** @type {Record<string, ((row: Fields) => Child) | undefined>} */
const CELLS = {
  state: ({ state }) => badge(state),
  health: ({ health, error }) => [badge(health), error && el("p.muted", error)],
};

/** @param {{kind: keyof PAGES}} props */
export function ListPage({ kind }) {
  const { heading, list, titles } = PAGES[kind];
  /** @param {Fields} status */
  const verbs = (status) =>
    h(Verbs, { kind, object: `${kind}/${status.name}`, name: status.name, status, featured: ["set", "delete"] });
  /** @type {import("../ui/table.js").Column[]} */
  const columns = [
    { key: "name", title: "Name", cell: ({ name }) => el("strong", name) },
    ...Object.entries(titles).map(([key, title], index) => ({ key, title, isOptional: index > 0, cell: CELLS[key] })),
    { key: "actions", title: "", cell: verbs },
  ];
  return [
    pageHeader(heading, h(CreateButton, { kind })),
    el(".card", whenLoaded(useStore(list), (rows) => table(columns, rows))),
  ];
}
