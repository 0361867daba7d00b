// The row of cluster-wide figures.

import { nodes, nodeUsage, queues, vms } from "../../live/cluster.js";
import { clusterStatus, isConnected } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { el } from "../../ui/element.js";
import { bytes, count, percent, plural } from "../../ui/format.js";
import { stateBar, statTile, usageBar } from "../../ui/gauges.js";
import { condition, countByState, jobTone } from "../../ui/states.js";

/** @param {Fields[]} rows @param {string} key */
const sum = (rows, key) => rows.reduce((total, row) => total + Number(row[key]), 0);

/** @param {number} value */
const running = (value) => [count(value), el("small", " running")];

export function Totals() {
  const nodeRows = useStore(nodes).data ?? [];
  const usage = useStore(nodeUsage).data;
  const samples = nodeRows.flatMap(({ name, cpus }) => {
    const sample = usage?.get(name)?.at(-1);
    return sample ? [{ ...sample, cpus }] : [];
  });
  return el(".stats",
    quorumTile(useStore(clusterStatus), useStore(isConnected), nodeRows),
    vmTile(useStore(vms).data),
    jobTile(useStore(queues).data),
    cpuTile(samples),
    memoryTile(samples),
  );
}

/** @param {string} label */
const unknownTile = (label) => statTile(label, "–", "no data", usageBar(0));

/**
 * @param {Fields} status
 * @param {boolean} hasConnection
 * @param {Fields[]} rows
 */
function quorumTile(status, hasConnection, rows) {
  if (!hasConnection) return unknownTile("Quorum");
  if (status.quorum === "no") {
    return statTile("Quorum", el("span.bad", "Lost"), "too few voters are reachable", stateBar([["lost", 1]]));
  }
  const detail = rows.length > 0 && `${countByState(rows).get("up") ?? 0} of ${plural(rows.length, "node")} up`;
  return statTile("Quorum", el("span.good", "OK"), detail, stateBar(rows.map((node) => [condition(node), 1])));
}

/** @param {Fields[] | undefined} rows */
function vmTile(rows) {
  if (!rows) return unknownTile("VMs");
  const counts = countByState(rows);
  return statTile("VMs", running(counts.get("running") ?? 0), `of ${plural(rows.length, "VM")}`, stateBar(counts));
}

/** @param {Fields[] | undefined} queueRows */
function jobTile(queueRows) {
  if (!queueRows) return unknownTile("Jobs");
  const [active, waiting] = [sum(queueRows, "running"), sum(queueRows, "waiting")];
  const bar = stateBar([["running", active], ["waiting", waiting]], jobTone);
  return statTile("Jobs", running(active), `${count(waiting)} waiting`, bar);
}

/** @param {Fields[]} samples */
function cpuTile(samples) {
  const cores = sum(samples, "cpus");
  if (!cores) return unknownTile("CPU");
  const average = samples.reduce((total, { cpu, cpus }) => total + Number(cpu) * Number(cpus), 0) / cores;
  return statTile("CPU", percent(average), `of ${plural(cores, "core")}`, usageBar(average / 100));
}

/** @param {Fields[]} samples */
function memoryTile(samples) {
  const [used, total] = [sum(samples, "memory"), sum(samples, "memory-total")];
  return total ? statTile("Memory", bytes(used), `of ${bytes(total)}`, usageBar(used / total)) : unknownTile("Memory");
}
