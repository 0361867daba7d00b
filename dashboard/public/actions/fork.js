// Starts a running copy of a VM, from a snapshot with memory or as it is now.

import { pick } from "../forms/assignments.js";
import { FormDialog } from "../forms/dialog.js";
import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { call } from "../tree/call.js";
import { shellLine, verbCommand, vmWord } from "../tree/commands.js";
import { announceReply, announceWarnings } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { dateTime, vmName } from "../ui/format.js";
import { button } from "../ui/layout.js";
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
  return {
    shell: shellLine(["snapshot", "create", vmWord(vm), name, "--memory"]),
    activity: "Saving its memory",
    isOnNode: true,
    run: async () => {
      const { warnings } = await call(verbCommand(object, "snapshot", [["name", name], ["memory", "yes"]]));
      announceWarnings(warnings);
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
  const command = verbCommand(`vms/${vm.id}`, "fork", [["snapshot", snapshot], ...assignments]);
  return {
    shell: shellLine(["fork", `${vmWord(vm)}/${snapshot}`], assignments),
    activity: "Starting the fork",
    isOnNode: true,
    run: async (_signal, show) => {
      const reply = await call(command);
      announceReply(`Fork: ${vmName(vm)}`, reply);
      show(reply.created ?? "vms");
    },
  };
}
