// Tables of backups, each with its buttons to browse and to restore it.

import { browseButton } from "../../actions/browse.js";
import { mayControl, mayCreate } from "../../actions/offers.js";
import { RestoreDialog } from "../../actions/restore.js";
import { backupsByPlan } from "../../live/backups.js";
import { vms, volumes } from "../../live/cluster.js";
import { useStore } from "../../live/store.js";
import { BrowsableTable } from "../../ui/browsable-table.js";
import { el } from "../../ui/element.js";
import { dateTime } from "../../ui/format.js";
import { button, emptyState, link, notice, whenLoaded } from "../../ui/layout.js";
import { openDialog } from "../../ui/overlays.js";
import { actionsColumn, sizeColumn } from "../../ui/table.js";
import { h } from "../../vendor/preact.js";
import { Requests } from "./requests.js";

/** All the backups that the user sees, or those of one plan or VM. @param {{plan?: string, vm?: Fields}} props */
export function SavedBackups({ plan, vm }) {
  const vmRows = useStore(vms).data;
  const volumeRows = useStore(volumes).data;
  /** @param {Fields} backup */
  const restore = (backup) => {
    const original = vmRows?.find(({ id }) => backup.original === `vms/${id}`)
      ?? volumeRows?.find(({ name }) => backup.original === `volumes/${name}`);
    openDialog(RestoreDialog, { backup, original: original && mayControl(original) ? original : undefined });
  };
  /** @param {Fields} backup */
  const browse = (backup) => {
    const original = vmRows?.find(({ id }) => backup.original === `vms/${id}`);
    const title = `Backup of ${backup.name}, ${dateTime(backup.time)}`;
    return browseButton({ version: `${backup.backup}/${backup.plan}`, title, vm: original?.name || original?.id });
  };
  /** @type {Column[]} */
  const columns = [
    { key: "name", title: "Backup of", cell: ({ name }) => el("strong", name) },
    { key: "kind", title: "Kind", isOptional: true },
    { key: "time", title: "Taken", cell: ({ time }) => dateTime(time) },
    { key: "plan", title: "Plan", isOptional: true, cell: (backup) => link(`backups/${backup.plan}`, backup.plan) },
    sizeColumn("disk", "Disk"),
    actionsColumn((backup) => mayCreate("vms") && [
      browse(backup),
      button("restore", "Restore", () => restore(backup)),
    ]),
  ];

  return whenLoaded(useStore(backupsByPlan), (all) => {
    const plans = all.filter((each) => !plan || each.plan === plan);
    const rows = plans.flatMap((each) => each.rows).filter(({ original }) => !vm || original === `vms/${vm.id}`);
    const advice = "You see those of your own VMs and volumes. An admin sees all.";
    /** @param {Fields} request */
    const isShown = (request) => (vm
      ? request.vm === vm.id || rows.some(({ backup }) => backup === request.backup)
      : !plan || request.plan === plan);
    return [
      h(Requests, { isShown }),
      plans.map((each) => each.error && notice(`Plan ${each.plan}: ${each.error}`, "warn")),
      rows.length > 0
        ? h(BrowsableTable, { columns, rows, initialSort: "-time" })
        : el(".card", emptyState("backups", "No backups yet", advice)),
    ];
  });
}
