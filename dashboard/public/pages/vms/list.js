// The list of VMs.

import { bulkVerbs } from "../../actions/bulk.js";
import { CreateButton } from "../../actions/create-button.js";
import { vms, vmUsage } from "../../live/cluster.js";
import { useStore } from "../../live/store.js";
import { el } from "../../ui/element.js";
import { bytes, dateTime, percent, plural, vmName } from "../../ui/format.js";
import { emptyState, link, nodeLink, pageHeader, tagList, whenLoaded } from "../../ui/layout.js";
import { badge, shownState } from "../../ui/states.js";
import { BrowsableTable } from "../../ui/browsable-table.js";
import { useMemo } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";
import { publishedPorts } from "./ports.js";

/** @type {Column[]} */
const COLUMNS = [
  { key: "id", title: "ID", isNumeric: true, isOptional: true },
  { key: "name", title: "Name", cell: (vm) => link(`vms/${vm.id}`, el("strong", vmName(vm))) },
  { key: "state", title: "State", cell: (vm) => badge(shownState(vm)) },
  { key: "health", title: "Health", isOptional: true, cell: ({ health }) => badge(health) },
  { key: "image", title: "Image", isOptional: true },
  { key: "node", title: "Node", cell: ({ node }) => nodeLink(node) },
  { key: "ip", title: "Address", isOptional: true },
  { key: "publish", title: "Ports", isOptional: true, cell: (vm) => vm.publish && el("span.row", publishedPorts(vm)) },
  { key: "cpu", title: "CPU", isNumeric: true, cell: ({ cpu }) => cpu && percent(Number(cpu)) },
  { key: "used", title: "Memory", isNumeric: true, isOptional: true, cell: memoryCell },
  { key: "owner", title: "Owner", isOptional: true },
  { key: "tags", title: "Tags", isOptional: true, cell: ({ tags }) => tagList(tags) },
  { key: "created", title: "Created", isOptional: true, cell: ({ created }) => el("span.muted", dateTime(created)) },
];

/** @param {Fields} vm */
function memoryCell({ used, inGuest }) {
  return used && [bytes(Number(used)), !inGuest && el("small.muted", " on host")];
}

export function VmsPage() {
  const list = useStore(vms);
  return [
    pageHeader({ title: "Virtual machines", subtitle: list.data && plural(list.data.length, "VM") },
      h(CreateButton, { kind: "vms" })),
    whenLoaded(list, (rows) => (rows.length > 0 ? h(VmTable, { rows }) : noVms())),
  ];
}

/** @param {{rows: Fields[]}} props */
export function VmTable({ rows }) {
  const usage = useStore(vmUsage).data;
  const withUsage = useMemo(() => {
    const samples = new Map([...(usage?.values() ?? [])].flat().map((sample) => [sample.vm, sample]));
    return rows.map((vm) => {
      const sample = samples.get(vm.id);
      const inGuest = sample?.["guest-memory"] ?? "";
      return sample ? { ...vm, cpu: sample.cpu, inGuest, used: inGuest || sample.memory } : vm;
    });
  }, [rows, usage]);
  return h(BrowsableTable, { kind: "vms", columns: COLUMNS, rows: withUsage, initialSort: "id", actions: bulkVerbs });
}

function noVms() {
  const advice = "Choose an image, a name and a size, and it starts.";
  return el(".card", emptyState("vms", "No VMs yet", advice, h(CreateButton, { kind: "vms" })));
}
