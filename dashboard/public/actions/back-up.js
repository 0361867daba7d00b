// Saves one VM into the directory of a plan that covers it.

import { FormDialog } from "../forms/dialog.js";
import { Store } from "../live/store.js";
import { shellLine, vmWord } from "../tree/commands.js";
import { announce } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { vmName } from "../ui/format.js";
import { h } from "../vendor/preact.js";
import { FormProgress, requestInBackground } from "./plan-request.js";

/** @param {{vm: Fields, plans: string[]}} props */
export function BackUpDialog({ vm, plans }) {
  const help = "its directory gets the backup; a VM's last ten are kept, besides those of the plan's runs";
  return h(FormDialog, {
    title: `Back up: ${vmName(vm)}`,
    intro: el("p.muted", "This saves its disk, volumes and attributes. The VM can keep running."),
    submitLabel: "Back up",
    fields: [{ name: "plan", control: "choice", keywords: plans, required: true, help }],
    initial: { plan: plans[0] },
    toSteps: (assignments) => [saveStep(vm, Object.fromEntries(assignments).plan ?? "PLAN")],
  });
}

/** @param {Fields} vm @param {string} plan @returns {Step} */
function saveStep(vm, plan) {
  const command = { path: `backups/${plan}/save`, line: `vm=${vm.id}` };
  const progress = new Store({});
  return {
    shell: shellLine(["backup", "create", vmWord(vm), "--plan", plan]),
    activity: "Backing up",
    isOnNode: true,
    progress: h(FormProgress, { progress }),
    run: async () => {
      const { notes } = await requestInBackground(plan, command, progress);
      announce(`${vmName(vm)} is backed up`, notes);
    },
  };
}
