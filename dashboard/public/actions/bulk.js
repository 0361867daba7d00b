// The verbs for a selection of VMs.

import { FormDialog } from "../forms/dialog.js";
import { readEach } from "../live/cluster.js";
import { execute, messageOf } from "../tree/client.js";
import { shellLine, verbCommand, vmWord } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { capitalised, plural, vmName } from "../ui/format.js";
import { button, notice } from "../ui/layout.js";
import { openDialog } from "../ui/overlays.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { isOffered } from "./offers.js";
import { isDestructive, VM_WARNINGS } from "./verb-form.js";

const VERBS = ["start", "stop", "restart", "kill", "delete"];

/** Each verb goes to those of the VMs that can take it. @param {Fields[]} rows */
export function bulkVerbs(rows) {
  return rows.length > 0 && el(".toolbar",
    el("span.muted", `${plural(rows.length, "VM")} selected`),
    el(".row", VERBS.map((verb) => {
      const selected = rows.filter((vm) => isOffered("vms", verb, vm));
      return selected.length > 0 && button(verb, capitalised(verb), () => openDialog(BulkDialog, { verb, selected }));
    })),
  );
}

/** @param {{verb: string, selected: Fields[]}} props */
function BulkDialog({ verb, selected }) {
  const [vms, setVms] = useState(selected);
  const run = async () => {
    const errors = await readEach(vms.map(({ id }) => `vms/${id}`), (vm) =>
      execute(verbCommand(vm, verb)).then(() => "", messageOf));
    if (!errors.some(Boolean)) return;
    // Another attempt must not repeat what has succeeded.
    setVms(vms.filter((_, index) => errors[index]));
    throw new Error(errors.filter(Boolean).join("; "));
  };
  return h(FormDialog, {
    title: `${capitalised(verb)} ${plural(vms.length, "VM")}`,
    intro: [el("p", vms.map(vmName).join(", ")), notice(VM_WARNINGS[verb], "warn")],
    submitLabel: capitalised(verb),
    isDestructive: isDestructive(verb),
    toSteps: () => [{ shell: shellLine([verb, ...vms.map(vmWord)]), run }],
  });
}
