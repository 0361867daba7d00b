// A VM in words and charts.

import { USAGE_INTERVAL_MS } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { parseTable } from "../../tree/parse.js";
import { Chart } from "../../ui/chart.js";
import { el } from "../../ui/element.js";
import { h } from "../../vendor/preact.js";
import { About } from "./about.js";
import { FileSystems } from "./file-systems.js";

/** `lines` maps each label to its column in `usage`. */
const CHARTS = /** @type {const} */ ([
  { title: "CPU", unit: "percent", lines: { "share of one core": "cpu" } },
  { title: "Memory", unit: "bytes", lines: { "in the guest": "guest-memory", "on the host": "memory" } },
  { title: "Disk", unit: "rate", lines: { read: "disk-read", write: "disk-write" } },
  { title: "Network", unit: "rate", lines: { in: "net-in", out: "net-out" } },
]);

/** @param {VmProps} props */
export function Summary({ object, vm }) {
  const { data: rows = [], error } = useFile(object, "usage", parseTable, { everyMs: USAGE_INTERVAL_MS });
  const emptyText = vm.state === "running" ? error : "Start the VM to see its usage";

  return el(".summary",
    h(About, { object, vm }),
    el(".halves",
      CHARTS.map(({ title, unit, lines }) => {
        const series = Object.entries(lines).map(([label, column]) => ({ label, rows, column }));
        return h(Chart, { title, unit, series, emptyText });
      }),
      h(FileSystems, { object, vm }),
    ),
  );
}
