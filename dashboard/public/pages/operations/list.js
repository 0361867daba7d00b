// The operations on VMs and volumes: those that run, and those that have ended.

import { USAGE_INTERVAL_MS, vms, volumes } from "../../live/cluster.js";
import { Resource } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { read } from "../../tree/client.js";
import { parseObjects } from "../../tree/parse.js";
import { BrowsableTable } from "../../ui/browsable-table.js";
import { el } from "../../ui/element.js";
import { capitalised, duration, shortTime, vmName } from "../../ui/format.js";
import { card, itemList, link, nodeLink, pageHeader, whenLoaded } from "../../ui/layout.js";
import { ShellLine } from "../../ui/shell-line.js";
import { badge } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";
import { RunningOperation } from "./running.js";

const operations = new Resource(() => read("operations/json").then(parseObjects),
  { subjects: ["vms", "volumes"], everyMs: USAGE_INTERVAL_MS });

/** @param {Fields} operation */
const subjectLink = ({ vm, volume, name }) => link(volume ? `volumes?filter=name=${volume}` : `vms/${vm}`, name);

/** @type {Column[]} */
const COLUMNS = [
  { key: "id", title: "ID", isNumeric: true, isOptional: true },
  { key: "name", title: "Object", cell: subjectLink },
  { key: "description", title: "Operation", cell: (row) => [capitalised(row.description), el("p.muted", row.error)] },
  { key: "state", title: "Result", cell: ({ state }) => badge(state) },
  { key: "node", title: "Node", isOptional: true, cell: ({ node }) => nodeLink(node) },
  { key: "started", title: "Started", isOptional: true, cell: ({ started }) => shortTime(started) },
  { key: "took", title: "Took", isNumeric: true, isOptional: true, cell: ({ took }) => duration(Number(took)) },
];

export function OperationsPage() {
  const vmsById = new Map(useStore(vms).data?.map((vm) => [vm.id, vm]));
  const volumesByName = new Map(useStore(volumes).data?.map((volume) => [volume.name, volume]));
  /** It may have been deleted. @param {Fields} operation @returns {Fields} */
  const subjectOf = ({ vm, volume }) =>
    (volume ? volumesByName.get(volume) : vmsById.get(vm)) ?? { id: vm, name: volume };
  /** @param {Fields} row @returns {Fields} */
  const completed = (row) =>
    ({ ...row, name: vmName(subjectOf(row)), took: String(Date.parse(row.ended) - Date.parse(row.started)) });

  return [
    pageHeader({ title: "Operations", subtitle: "Migrations, snapshots, backups and other work on VMs and disks" },
      h(ShellLine, { line: "blixard operation list" })),
    whenLoaded(useStore(operations), (all) => {
      const rows = all.map(completed);
      const ended = rows.filter((row) => row.ended);
      const running = rows.filter((row) => !row.ended).map((row) =>
        h(RunningOperation, { key: row.id, id: row.id, subject: subjectOf(row), label: subjectLink(row) }));
      return [
        card("Running", itemList(running, "Nothing is running.")),
        ended.length > 0 &&
          h(BrowsableTable, { kind: "operations", columns: COLUMNS, rows: ended, initialSort: "-id" }),
      ];
    }),
  ];
}
