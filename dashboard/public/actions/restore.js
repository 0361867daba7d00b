// Restores a VM or a volume from a plan's backup: as a copy, or in place of the original.

import { FormDialog } from "../forms/dialog.js";
import { readTable } from "../live/cluster.js";
import { Store } from "../live/store.js";
import { read } from "../tree/client.js";
import { restoreCommand, shellLine, vmWord } from "../tree/commands.js";
import { parseAttributes, parseFields } from "../tree/parse.js";
import { announce } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { dateTime } from "../ui/format.js";
import { notice, segments } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { isAdmin } from "./offers.js";
import { FormProgress, requestInBackground } from "./plan-request.js";

const AS_COPY = "As a copy";
const IN_PLACE = "In place";
/** Two VMs cannot share these. */
const UNIQUE_ATTRIBUTES = ["ip", "mac", "publish"];

/** `original` is the saved VM or volume, if it still exists. @param {{backup: Fields, original?: Fields}} props */
export function RestoreDialog({ backup, original }) {
  const [mode, setMode] = useState(AS_COPY);
  const { kind, name, time } = backup;
  const replaced = mode === IN_PLACE ? original : undefined;
  return h(FormDialog, {
    title: `Restore: ${name}`,
    intro: [
      el("p.muted", `From the backup of ${dateTime(time)}, in plan ${backup.plan}.`),
      original && segments([AS_COPY, IN_PLACE], mode, setMode),
      replaced && notice([
        `The data that ${vmWord(replaced)} has now is lost.`,
        kind === "VM" && " That includes its snapshots, and the volumes that the backup has.",
        replaced.state === "running" && " The VM is stopped first, and started again afterwards.",
      ], "warn"),
    ],
    submitLabel: replaced ? "Replace" : "Restore",
    isDestructive: Boolean(replaced),
    fields: replaced ? [] : [{ name: "name", control: "line", required: true, help: `the name of the new ${kind}` }],
    initial: { name: original ? `${original.name || "vm"}-copy` : name },
    toSteps: (assignments) => {
      const running = replaced?.state === "running" ? replaced : undefined;
      if (replaced) return [restoreStep(backup, { name: replaced.name, replace: true }, running)];
      const copy = Object.fromEntries(assignments).name;
      const saved = parseAttributes(backup.spec);
      const omitted = copy === name ? [] : UNIQUE_ATTRIBUTES.filter((attribute) => attribute in saved);
      return [restoreStep(backup, { name: copy, omitted })];
    },
  });
}

/** The node checks this too, but only after the VM has been stopped for nothing. @param {string} object */
async function checkReplaceable(object) {
  if (parseFields(await read(`${object}/status`)).protect) {
    throw new Error("It is protected. Turn that off under Edit, or restore a copy.");
  }
  const snapshots = await readTable(`${object}/snapshots/list`);
  if (!isAdmin() && snapshots.some(({ origin }) => origin !== "backup")) {
    throw new Error("It has snapshots. Remove them first, or restore a copy.");
  }
}

/**
 * @param {Fields} backup
 * @param {Parameters<typeof restoreCommand>[1]} options
 * @param {Fields} [running] the VM that is stopped for the restore
 * @returns {Step}
 */
function restoreStep(backup, options, running) {
  const command = restoreCommand(backup, options);
  const line = running ? `${command.line} restart=${running.id}` : command.line;
  const [stop, start] = running ? ["stop", "start"].map((verb) => shellLine([verb, vmWord(running)])) : [];
  const object = running && `vms/${running.id}`;
  const progress = new Store({});
  return {
    shell: [stop, command.shell, start].filter(Boolean).join(" &&\n"),
    activity: "Restoring",
    isOnNode: true,
    progress: h(FormProgress, { progress }),
    run: async (_signal, show) => {
      if (object) await checkReplaceable(object);
      const { result, notes } = await requestInBackground(backup.plan, { ...command, line }, progress);
      announce(`${options.name || backup.name} is restored`, notes);
      show(backup.kind === "VM" ? `vms/${result}` : "volumes");
    },
  };
}
