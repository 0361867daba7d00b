// One node.

import { Verbs } from "../../actions/verbs.js";
import { USAGE_INTERVAL_MS, vms } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { parseFields, parseTable } from "../../tree/parse.js";
import { Chart } from "../../ui/chart.js";
import { el } from "../../ui/element.js";
import { statTile, usageBar } from "../../ui/gauges.js";
import { card, fieldList, notice, objectPage, pageHeader, whenLoaded } from "../../ui/layout.js";
import { h } from "../../vendor/preact.js";
import { ObjectEvents } from "../events.js";
import { NodeDevices } from "../hostdevs.js";
import { VmTable } from "../vms/list.js";
import { nodeBadges, useCapacity } from "./card.js";

const OMITTED_FIELDS = ["name", "state", "health", "missing", "problem", "task", "cpu-models"];

/** @param {{id: string}} props */
export function NodePage({ id: name }) {
  const object = `nodes/${name}`;
  const status = useFile(object, "status", parseFields, { subjects: [object, "vms"] });
  const { data: local } = useFile(object, "local", parseFields, { everyMs: USAGE_INTERVAL_MS });
  const health = useFile(object, "health", parseFields);
  const { data: rows = [], error } = useFile(object, "usage", parseTable, { everyMs: USAGE_INTERVAL_MS });
  const capacity = useCapacity(name, error ? undefined : rows.at(-1));
  const vmRows = useStore(vms).data?.filter((vm) => vm.node === name) ?? [];
  /**
   * @param {string} title
   * @param {"percent" | "bytes"} unit
   * @param {string} column
   */
  const chart = (title, unit, column) =>
    h(Chart, { title, unit, series: [{ label: "used", rows, column }], emptyText: error });

  return objectPage(status, "overview", (node) => [
    pageHeader({ title: name, badges: nodeBadges(node), subtitle: `Node ${node.id} · ${node.role} · ${node.arch}` },
      h(Verbs, {
        kind: "nodes",
        object,
        name,
        status: node,
        featured: ["recover", node.schedule === "open" ? "cordon" : "undrain", "drain", "set"],
        hasMenu: true,
        // Undrain does the same.
        elsewhere: ["uncordon"],
      })),
    node.problem?.split("\n").map((problem) => notice(problem, "warn")),
    el(".thirds",
      capacity.map(({ label, used, total, allocated, fraction }) =>
        statTile(label, [used, el("small", ` ${total}`)], allocated, usageBar(fraction))),
      chart("CPU", "percent", "cpu"),
      chart("Memory", "bytes", "memory"),
      chart("Disk", "bytes", "disk"),
    ),
    vmRows.length > 0 && h(VmTable, { rows: vmRows }),
    h(NodeDevices, { object }),
    notice(local?.missing, "warn"),
    el(".halves", card("Health", whenLoaded(health, fieldList)), h(ObjectEvents, { object })),
    el("details.card", el("summary", "Full status"), fieldList({ ...node, ...local }, OMITTED_FIELDS)),
  ]);
}
