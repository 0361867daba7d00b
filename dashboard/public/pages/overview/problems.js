// The cluster's warnings, and the nodes and VMs that are unhealthy, each with its reason.

import { nodeLocal } from "../../live/cluster.js";
import { useFile, useResource } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { read } from "../../tree/client.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { count, vmName } from "../../ui/format.js";
import { card, link } from "../../ui/layout.js";
import { badge, condition } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";

const VMS_SHOWN = 5;
/** The worst comes first. */
const VM_PROBLEMS = ["failed", "node-lost", "restarting", "unhealthy", "degraded", "waiting"];
/** Keys of /status. */
const COUNTED_PROBLEMS = {
  "storage-degraded": "a Ceph pool cannot be used",
  "backups-failed": "a plan has failed or is overdue",
};
/** A full disk and an expiring certificate cause no event. */
const WARNINGS_INTERVAL_MS = 60_000;

/** @param {Fields} status */
const warningsIn = (status) =>
  ["disk-full", "history-fault", "warning"].flatMap((key) => status[key]?.split("\n") ?? []);

/** @param {{nodeRows: Fields[], vmRows: Fields[]}} props */
export function Problems({ nodeRows, vmRows }) {
  const triggers = { subjects: ["cluster", "nodes", "storage", "backups"], everyMs: WARNINGS_INTERVAL_MS };
  const { data: status } = useResource("status", () => read("status").then(parseFields), triggers);
  const ofNodes = [...(useStore(nodeLocal).data ?? [])].flatMap(([name, local]) =>
    warningsIn(local).map((warning) => ({ subject: link(`nodes/${name}`, name), warning })));
  const ofCluster = warningsIn(status ?? {}).filter((text) => !ofNodes.some(({ warning }) => warning === text));
  const warnings = [...ofCluster.map((warning) => ({ subject: "cluster", warning })), ...ofNodes];
  const troubledVms = VM_PROBLEMS.flatMap((problem) => vmRows.filter((vm) => condition(vm) === problem));
  const items = [
    ...nodeRows.filter((node) => condition(node) !== "up").map((node) => h(NodeProblem, { key: node.name, node })),
    ...Object.entries(COUNTED_PROBLEMS).filter(([key]) => Number(status?.[key]) > 0).map(([key, advice]) => {
      const [page, state] = key.split("-");
      return item(badge(state), link(page, page), advice);
    }),
    ...troubledVms.slice(0, VMS_SHOWN).map((vm) => h(VmProblem, { key: vm.id, vm })),
    ...warnings.map(({ subject, warning }) => item(badge("warning", () => "warn"), subject, warning)),
  ];
  const hidden = troubledVms.length - VMS_SHOWN;
  return items.length > 0 &&
    card("Needs attention", el("ul.problems", items), hidden > 0 && link("vms", `${count(hidden)} more`));
}

/**
 * @param {Child} state
 * @param {Child} subject
 * @param {Child} reason
 */
const item = (state, subject, reason) => el("li", state, el("strong", subject), el("span.muted", reason));

/** @param {{node: Fields}} props */
function NodeProblem({ node }) {
  const object = `nodes/${node.name}`;
  const { data: health = {} } = useFile(object, "health", parseFields);
  const parts = Object.entries(health).filter(([part, state]) => part !== "health" && state !== "healthy");
  const reason = health.reason ?? parts.map((part) => part.join(" ")).join("; ");
  return item(badge(condition(node)), link(object, node.name), reason);
}

/** @param {{vm: Fields}} props */
function VmProblem({ vm }) {
  const object = `vms/${vm.id}`;
  const { data } = useFile(object, condition(vm) === vm.health ? "health" : "status", parseFields);
  return item(badge(condition(vm)), link(object, vmName(vm)), data?.reason ?? data?.error ?? data?.why);
}
