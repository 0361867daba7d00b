// Operations that are under way, with their progress and Cancel. Progress causes no events, so they are polled.

import { mayControl } from "../../actions/offers.js";
import { FormDialog } from "../../forms/dialog.js";
import { writeStep } from "../../forms/steps.js";
import { PROGRESS_INTERVAL_MS } from "../../live/cluster.js";
import { me } from "../../live/connection.js";
import { useFile } from "../../live/resource.js";
import { verbCommand } from "../../tree/commands.js";
import { parseFields, parseSize } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { capitalised, duration, joined, vmName } from "../../ui/format.js";
import { transferProgress } from "../../ui/gauges.js";
import { button, item } from "../../ui/layout.js";
import { openDialog } from "../../ui/overlays.js";
import { h } from "../../vendor/preact.js";

/** A VM's page has room for them above its tabs. @param {Fields} vm */
export function vmOperations(vm) {
  // A confined user cannot read /operations.
  if (me.value.within) return vm.migration && h(MigrationProgress, { vm: vm.id });
  return el("ul.card.items", { "aria-label": "Running operations" },
    vm.operations?.split(" ").map((id) => h(RunningOperation, { key: id, id, subject: vm })));
}

/** `subject` is its VM or volume. @param {{id: string, subject: Fields, label?: Child}} props */
export function RunningOperation({ id, subject, label }) {
  const { data: operation } = useFile(`operations/${id}`, "status", parseFields, { everyMs: PROGRESS_INTERVAL_MS });
  if (!operation || operation.ended) return null;
  const canCancel = operation.irreversible !== "yes";
  const elapsed = duration(Math.max(0, Date.now() - Date.parse(operation.started)));
  return item("operations", [label, capitalised(operation.description)],
    operation.kind === "migrate"
      ? h(MigrationProgress, { vm: operation.vm })
      : transferProgress(joined(`Running for ${elapsed}`, operation.problem, !canCancel && "too late to cancel"), 0, 0),
    canCancel && mayControl(subject) && button("close", "Cancel", () => confirmCancel(operation, subject)));
}

/** @param {Fields} operation @param {Fields} subject */
function confirmCancel({ id, description }, subject) {
  openDialog(FormDialog, {
    title: `Cancel operation ${id}`,
    intro: el("p", `${vmName(subject)} is ${description}. Cancelling ends that, with nothing changed.`),
    submitLabel: "Cancel it",
    isDestructive: true,
    toSteps: () => [writeStep(verbCommand(`operations/${id}`, "cancel"))],
  });
}

/** @param {{vm: string}} props */
function MigrationProgress({ vm }) {
  const { data: status } = useFile(`vms/${vm}`, "status", parseFields, { everyMs: PROGRESS_INTERVAL_MS });
  if (!status?.migration) return null;
  const sent = parseSize(status["migration-sent"]);
  const label = joined(
    `From ${status.node} to ${status["migration-to"]}`,
    status.migration === "preparing" ? "preparing" : `copying its ${status.migration}`,
    status["migration-throttle"] && `CPUs throttled by ${status["migration-throttle"]}`,
  );
  return transferProgress(label, sent, sent + parseSize(status["migration-remaining"]));
}
