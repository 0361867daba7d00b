// Starts a running copy of a VM, from a snapshot with memory or as it is now.

import { pick } from "../forms/assignments.js";
import { FormDialog } from "../forms/dialog.js";
import { readTable, schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute, read, settled } from "../tree/client.js";
import { createCommand, shellLine, verbCommand, vmWord } from "../tree/commands.js";
import { parseFields } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { dateTime, vmName } from "../ui/format.js";
import { button, navigate } from "../ui/layout.js";
import { openDialog } from "../ui/overlays.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { mayCreateFor } from "./offers.js";

/** Without a snapshot, the form takes one. @param {Fields} vm @param {string} [snapshot] */
export const forkButton = (vm, snapshot) =>
  mayCreateFor(vm) && button("fork", "Fork", () => openDialog(ForkDialog, { vm, snapshot }));

/** @param {{vm: Fields, snapshot?: string}} props */
function ForkDialog({ vm, snapshot }) {
  const [source] = useState(snapshot ?? `fork-${dateTime(Date.now()).replace(/\D/g, "")}`);
  return h(FormDialog, {
    title: `Fork: ${vmName(vm)}`,
    intro: el("p.muted",
      "A fork is a new VM that continues with the same programs, memory and disks, at an address of its own. ",
      !snapshot && "This guest pauses while its memory is saved. The snapshot stays, for further forks."),
    submitLabel: "Fork",
    fields: pick(useStore(schema).data?.fields.vms ?? [], ["name", "expires", "egress", "expire-volumes"]),
    toSteps: (assignments) => [...(snapshot ? [] : [snapshotStep(vm, source)]), forkStep(vm, source, assignments)],
  });
}

/** @param {Fields} vm @param {string} name @returns {Step} */
function snapshotStep(vm, name) {
  const object = `vms/${vm.id}`;
  const exists = async () => (await readTable(`${object}/snapshots/list`)).some((row) => row.name === name);
  return {
    shell: shellLine(["snapshot", "create", vmWord(vm), name, "--memory"]),
    activity: "Saving its memory",
    run: async (signal) => {
      // An interrupted attempt has only stopped waiting.
      if (!(await exists())) await execute(verbCommand(object, "snapshot", [["name", name], ["memory", "yes"]]));
      await settled(object, signal);
      if (await exists()) return;
      throw new Error(parseFields(await read(`${object}/status`))["disk-job-error"] ?? "the snapshot was removed");
    },
  };
}

/**
 * @param {Fields} vm
 * @param {string} snapshot
 * @param {Assignment[]} assignments
 * @returns {Step}
 */
function forkStep(vm, snapshot, assignments) {
  const command = createCommand("vms", [["fork", `${vm.id}/${snapshot}`], ...assignments]);
  return {
    shell: shellLine(["fork", `${vmWord(vm)}/${snapshot}`], assignments),
    run: async () => navigate(`vms/${parseInt(await execute(command))}`),
  };
}
