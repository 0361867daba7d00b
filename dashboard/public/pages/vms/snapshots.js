// A VM's snapshots.

import { Verbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseSize, parseTable } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { bytes, dateTime, vmName } from "../../ui/format.js";
import { card, emptyState, whenLoaded } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";
import { table } from "../../ui/table.js";
import { h } from "../../vendor/preact.js";

/** @type {import("../../ui/table.js").Column[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: ({ name }) => el("strong", name) },
  { key: "state", title: "State", cell: ({ state }) => badge(state) },
  { key: "created", title: "Created", isOptional: true, cell: ({ created }) => dateTime(created) },
  { key: "origin", title: "Origin", isOptional: true },
  { key: "memory", title: "Memory", isOptional: true, cell: ({ memory }) => (memory === "no" ? "no" : "yes") },
  { key: "stored", title: "Stored", isOptional: true, cell: ({ stored }) => stored && bytes(parseSize(stored)) },
];

/** @param {{object: string, vm: Fields}} props */
export function Snapshots({ object, vm }) {
  const list = useFile(object, "snapshots/list", parseTable);
  /** @param {Record<string, Fields>} initial */
  const verbs = (initial) =>
    h(Verbs, { kind: "vms", object, name: vmName(vm), status: vm, featured: Object.keys(initial), initial });
  /** @param {Fields} snapshot */
  const actions = ({ name }) => verbs({ revert: { name }, clone: { snapshot: name }, "remove-snapshot": { name } });
  const advice = vm.disk
    ? "Choose Snapshot to save its disk as it is now. The VM can keep running."
    : "A snapshot saves a disk, and this VM has none. Choose Edit to add one.";

  return card("Snapshots",
    whenLoaded(list, (rows) => rows.length > 0
      ? table([...COLUMNS, { key: "actions", title: "", cell: actions }], rows)
      : emptyState("snapshot", "No snapshots yet", advice)),
    verbs({ snapshot: {} }),
  );
}
