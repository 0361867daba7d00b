// The verbs for a selection of VMs.

import { readEach } from "../live/cluster.js";
import { execute, messageOf } from "../tree/client.js";
import { verbCommand } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { capitalised, plural, vmName } from "../ui/format.js";
import { icon } from "../ui/icons.js";
import { notice } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { CommandDialog } from "./dialog.js";
import { isOffered } from "./offers.js";
import { VM_WARNINGS } from "./verbs.js";

const VERBS = ["start", "stop", "restart", "kill", "delete"];

/** Each verb goes to those of the VMs that can take it. @param {{rows: Fields[]}} props */
export function BulkVerbs({ rows }) {
  const [open, setOpen] = useState(/** @type {{verb: string, vms: Fields[]} | undefined} */ (undefined));
  const offers = VERBS.map((verb) => ({ verb, vms: rows.filter((vm) => isOffered("vms", verb, vm)) }));

  /** @param {{verb: string, vms: Fields[]}} offer */
  const submit = async ({ verb, vms }) => {
    const errors = await readEach(vms.map(({ id }) => `vms/${id}`), (vm) =>
      execute(verbCommand(vm, verb)).then(() => "", messageOf));
    if (!errors.some(Boolean)) return;
    // Another attempt must not repeat what has succeeded.
    setOpen({ verb, vms: vms.filter((_, index) => errors[index]) });
    throw new Error(errors.filter(Boolean).join("; "));
  };

  return [
    rows.length > 0 && el(".toolbar",
      el("span.muted", `${plural(rows.length, "VM")} selected`),
      el(".row", offers.filter(({ vms }) => vms.length > 0).map((offer) =>
        el("button.button", { onClick: () => setOpen(offer) }, icon(offer.verb), capitalised(offer.verb)))),
    ),
    open && h(CommandDialog, {
      title: `${capitalised(open.verb)} ${plural(open.vms.length, "VM")}`,
      intro: [el("p", open.vms.map(vmName).join(", ")), notice(VM_WARNINGS[open.verb], "warn")],
      submitLabel: capitalised(open.verb),
      isDestructive: open.verb === "kill" || open.verb === "delete",
      attributes: [],
      toCommand: () =>
        ({ path: "", line: "", shell: ["blixard", open.verb, ...open.vms.map((vm) => vm.name || vm.id)].join(" ") }),
      submit: () => submit(open),
      onClose: () => setOpen(undefined),
    }),
  ];
}
