// Backup plans, and the backups of one.

import { CreateButton } from "../actions/create.js";
import { Verbs } from "../actions/verbs.js";
import { plans } from "../live/cluster.js";
import { useFile } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { quoteShell } from "../tree/commands.js";
import { parseFields, parseTable } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { dateTime } from "../ui/format.js";
import { card, emptyState, fieldList, link, notice, objectPage, pageHeader, whenLoaded } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { badge } from "../ui/states.js";
import { table } from "../ui/table.js";
import { h } from "../vendor/preact.js";

/** @typedef {import("../ui/table.js").Column} Column */

/** @param {Fields} plan */
const badges = ({ state, paused }) => el("span.row", badge(state), paused === "yes" && badge("paused"));

/** @param {string} key @param {string} title @returns {Column} */
const timeColumn = (key, title) => ({ key, title, isOptional: true, cell: (plan) => plan[key] && dateTime(plan[key]) });

/** @type {Column[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: ({ name }) => link(`backups/${name}`, name) },
  { key: "state", title: "State", cell: badges },
  timeColumn("last-backup", "Last backup"),
  timeColumn("last-offsite", "Last off-site copy"),
  timeColumn("next-backup", "Next backup"),
  { key: "dir", title: "Directory", isOptional: true, cell: ({ node, dir }) => `${node}:${dir}` },
];

export function PlansPage() {
  const advice = "A plan saves VMs, volumes and the cluster on a schedule. An admin can add one.";
  return [
    pageHeader({ title: "Backups", subtitle: "What is saved, where and when" }, h(CreateButton, { kind: "backups" })),
    el(".card", whenLoaded(useStore(plans), (rows) =>
      rows.length > 0 ? table(COLUMNS, rows) : emptyState("backups", "No plans yet", advice))),
  ];
}

/** @param {{name: string}} props */
export function PlanPage({ name }) {
  const object = `backups/${name}`;
  const backups = useFile(object, "list", parseTable);
  return objectPage(useFile(object, "status", parseFields), "backups", (status) => [
    pageHeader({ title: name, badges: badges(status), subtitle: "Backup plan" },
      h(Verbs, { kind: "backups", object, name, status, featured: ["run", "verify", "cancel", "set"], hasMenu: true })),
    notice(status.error),
    notice(status["verify-error"]),
    notice(status.warning, "warn"),
    el(".with-aside",
      card("Backups", whenLoaded(backups, (rows) => backupTable(name, rows))),
      card("Status", fieldList(status, ["name", "state", "paused", "error", "verify-error", "warning"])),
    ),
  ]);
}

/** A restore lasts as long as its client, so the page gives the command. @param {string} plan @param {Fields[]} rows */
function backupTable(plan, rows) {
  /** @param {Fields} row */
  const cell = ({ backup }) => el("details", el("summary", backup),
    h(ShellLine, { line: `blixard restore-vm --plan ${plan} --backup ${quoteShell(backup)}` }));
  return rows.length > 0
    ? table([{ key: "backup", title: "Backup", cell }, { key: "disk", title: "Disk" }], rows)
    : emptyState("backups", "No backups yet", "You see those of your own VMs and volumes. An admin sees all.");
}
