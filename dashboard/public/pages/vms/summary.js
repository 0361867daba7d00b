// A VM's charts, status, health and placement.

import { USAGE_INTERVAL_MS } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { parseFields, parseTable } from "../../tree/parse.js";
import { Chart } from "../../ui/chart.js";
import { el } from "../../ui/element.js";
import { card, fieldList, whenLoaded } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";

/** Other parts of the page show these. */
const OMITTED_FIELDS = ["name", "why", "health", "error", "migration", "migration-sent", "migration-remaining"];
const OMITTED_HEALTH_FIELDS = ["health", "check-timeout", "check-grace", "check-rise", "check-fall"];

/** `lines` maps each label to its column in `usage`. */
const CHARTS = /** @type {const} */ ([
  { title: "CPU", unit: "percent", lines: { "share of one core": "cpu" } },
  { title: "Memory", unit: "bytes", lines: { "in the guest": "guest-memory", "on the host": "memory" } },
  { title: "Disk", unit: "rate", lines: { read: "disk-read", write: "disk-write" } },
  { title: "Network", unit: "rate", lines: { in: "net-in", out: "net-out" } },
]);

/** @param {{object: string, vm: Fields}} props */
export function Summary({ object, vm }) {
  const { data: rows = [], error } = useFile(object, "usage", parseTable, { everyMs: USAGE_INTERVAL_MS });
  const health = useFile(object, "health", parseFields);
  const why = useFile(object, "why", String, { subjects: [object, "nodes"] });
  const emptyText = vm.state === "running" ? error : "Start the VM to see its usage";

  return el(".with-aside",
    el(".halves",
      CHARTS.map(({ title, unit, lines }) => {
        const series = Object.entries(lines).map(([label, column]) => ({ label, rows, column }));
        return h(Chart, { title, unit, series, emptyText });
      }),
      card("Health",
        vm.health
          ? whenLoaded(health, (fields) => fieldList(fields, OMITTED_HEALTH_FIELDS))
          : el("p.prose.muted", "It has no checks. Choose Edit, and add a check such as tcp:22."),
        badge(vm.health),
      ),
      card("Placement", whenLoaded(why, (text) => el("p.prose", text || "A node is chosen when it starts."))),
    ),
    card("Status", fieldList(vm, OMITTED_FIELDS)),
  );
}
