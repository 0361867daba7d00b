// A VM's snapshots.

import { forkButton } from "../../actions/fork.js";
import { vmVerbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseTable } from "../../tree/parse.js";
import { dateTime } from "../../ui/format.js";
import { card, emptyState, whenLoaded } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";
import { actionsColumn, NAME_COLUMN, sizeColumn, table } from "../../ui/table.js";

/** @type {Column[]} */
const COLUMNS = [
  NAME_COLUMN,
  { key: "state", title: "State", cell: ({ state }) => badge(state) },
  { key: "created", title: "Created", isOptional: true, cell: ({ created }) => dateTime(created) },
  { key: "origin", title: "Origin", isOptional: true },
  { key: "memory", title: "Memory", isOptional: true, cell: ({ memory }) => (memory === "no" ? "no" : "yes") },
  sizeColumn("stored", "Stored"),
];

/** @param {VmProps} props */
export function Snapshots({ object, vm }) {
  const list = useFile(object, "snapshots/list", parseTable);
  /** @param {Fields} snapshot */
  const actions = ({ name, state, memory }) => [
    state === "ready" && memory !== "no" && forkButton(vm, name),
    vmVerbs(vm, [
      { verb: "revert", initial: { name } },
      { verb: "clone", initial: { snapshot: name } },
      { verb: "remove-snapshot", initial: { name } },
    ]),
  ];
  const advice = vm.disk
    ? "Choose Snapshot to save its disk as it is now. The VM can keep running."
    : "A snapshot saves a disk, and this VM has none. Add one under Hardware.";

  return card("Snapshots",
    whenLoaded(list, (rows) => rows.length > 0
      ? table([...COLUMNS, actionsColumn(actions)], rows)
      : emptyState("snapshot", "No snapshots yet", advice)),
    vmVerbs(vm, [{ verb: "set", label: "Schedule", only: ["snapshot-every", "snapshot-keep"] }, "snapshot"]),
  );
}
