// The saves and restores that users have requested: their progress, and later their outcomes.

import { mayCreate } from "../../actions/offers.js";
import { requestProgress } from "../../actions/plan-request.js";
import { FormDialog } from "../../forms/dialog.js";
import { writeStep } from "../../forms/steps.js";
import { backupsByPlan, planRequests } from "../../live/backups.js";
import { vms } from "../../live/cluster.js";
import { useStore } from "../../live/store.js";
import { shellLine } from "../../tree/commands.js";
import { parseBackupName } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { dateTime, joined, vmName } from "../../ui/format.js";
import { button, card, item } from "../../ui/layout.js";
import { openDialog } from "../../ui/overlays.js";
import { badge } from "../../ui/states.js";
import { useEffect } from "../../vendor/hooks.js";

const RECENT_MAX = 5;
/** A failure is shown for this long, however many requests have followed it. */
const FAILURE_SHOWN_MS = 24 * 3600 * 1000;

/** @param {{isShown: (request: Fields) => boolean}} props */
export function Requests({ isShown }) {
  const all = useStore(planRequests).data?.filter(isShown) ?? [];
  const vmRows = useStore(vms).data;
  // No event follows the writing of a manifest.
  const running = all.filter(({ state }) => state === "running").map(({ request }) => request).join();
  useEffect(() => (running ? () => backupsByPlan.reload() : undefined), [running]);

  const shown = all.filter(({ state, started }, index) => index < RECENT_MAX || state === "running" ||
    (state === "failed" && Date.now() - Date.parse(started) < FAILURE_SHOWN_MS));
  return shown.length > 0 && card("Recent requests", el("ul.items", shown.map((request) => {
    const title = request.action === "save"
      ? `Backup of ${vmName(vmRows?.find(({ id }) => id === request.vm) ?? { id: request.vm })}`
      : `Restore of ${parseBackupName(request.backup).name}`;
    const isRunning = request.state === "running";
    const outcome = request.error ?? request.note?.replaceAll("\n", "; ");
    const summary = joined(request.user, dateTime(request.started), outcome);
    return item("backups", [title, !isRunning && badge(request.state)], isRunning ? requestProgress(request) : summary,
      isRunning && mayCreate("vms") && button("close", "Cancel", () => confirmCancel(title, request)));
  })));
}

/** @param {string} title @param {Fields} record */
function confirmCancel(title, { plan, request, action }) {
  const path = `backups/${plan}/requests`;
  const line = `cancel=${request}`;
  openDialog(FormDialog, {
    title: `Cancel: ${title}`,
    intro: action === "restore" && el("p", "A restore in place may have replaced some disks. Its VM stays stopped."),
    submitLabel: "Cancel it",
    isDestructive: true,
    toSteps: () => [writeStep({ path, line, shell: shellLine(["write", path, line]) })],
  });
}
