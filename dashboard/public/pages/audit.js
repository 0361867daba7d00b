// Who changed what: the users' commands in /log.

import { vms } from "../live/cluster.js";
import { readStatus } from "../live/connection.js";
import { Resource } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { execute } from "../tree/client.js";
import { parseAttributes } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { count, dateTime } from "../ui/format.js";
import { link, pageHeader, whenLoaded } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { badge } from "../ui/states.js";
import { BrowsableTable } from "../ui/browsable-table.js";
import { h } from "../vendor/preact.js";

const ROWS_MAX = 1000;
/** Most entries come from the nodes, so the search goes back in growing steps. */
const SPANS = [2000, 20_000, 200_000];
/** A refused command causes no event. */
const REFRESH_INTERVAL_MS = 10_000;

/** @type {Column[]} */
const COLUMNS = [
  { key: "id", title: "Entry", isNumeric: true, isOptional: true },
  { key: "time", title: "Time", isOptional: true, cell: ({ time }) => el("span.muted", dateTime(time)) },
  { key: "user", title: "User", cell: ({ user }) => el("strong", user) },
  { key: "vm", title: "VM", isOptional: true, cell: ({ vm }) => vm && link(`vms/${vm}`, vm) },
  { key: "state", title: "Result", cell: ({ state }) => badge(state, () => (state === "done" ? "good" : "bad")) },
  { key: "command", title: "Command", cell: ({ command, reason }) => el(".wrapped", command, el("p.muted", reason)) },
];

/** @param {number} after @returns {Promise<Fields[]>} */
async function readCommands(after) {
  const text = await execute({ path: "log", line: `from=${Math.max(1, after + 1)}` });
  const lines = text.split("\n").filter((line) => /^\d+ /.test(line) && line.includes(" user="));
  return lines.flatMap((line) => {
    const [id, time] = line.split(" ", 2);
    const { user, command, reason, result } = parseAttributes(line);
    const isShown = user && user !== "agent" && result !== "repeated";
    return isShown ? [{ id, time, user, command, reason, state: reason ? "refused" : "done" }] : [];
  });
}

/** @type {Resource<{newest: number, rows: Fields[]}>} */
const trail = new Resource(async () => {
  const newest = Number((await readStatus()).seq);
  const known = trail.value.data;
  /** @type {Fields[]} */
  let rows = [];
  for (const span of known ? [newest - known.newest] : SPANS) {
    rows = (await readCommands(newest - span)).filter(({ id }) => Number(id) <= newest);
    if (span >= newest || rows.length >= ROWS_MAX) break;
  }
  return { newest, rows: [...(known?.rows ?? []), ...rows].slice(-ROWS_MAX) };
}, { subjects: [""], everyMs: REFRESH_INTERVAL_MS });

export function AuditPage() {
  const names = new Map(useStore(vms).data?.map(({ id, name }) => [`vms/${id}`, name]));
  const subtitle = `The users' last ${count(ROWS_MAX)} commands in the newest ${count(Math.max(...SPANS))} log entries`;
  return [
    pageHeader({ title: "Audit", subtitle }, h(ShellLine, { line: "blixard cat log" })),
    whenLoaded(useStore(trail), ({ rows }) => h(BrowsableTable, {
      columns: COLUMNS,
      rows: rows.map((row) => ({ ...row, vm: names.get(row.command.split(" ", 1)[0]) ?? "" })),
      initialSort: "-id",
    })),
  ];
}
