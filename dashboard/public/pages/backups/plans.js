// Backup plans, and their backups.

import { CreateButton } from "../../actions/create-button.js";
import { Verbs } from "../../actions/verbs.js";
import { plans } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { dateTime } from "../../ui/format.js";
import { card, emptyState, fieldList, link, notice, objectPage, pageHeader, whenLoaded } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";
import { table } from "../../ui/table.js";
import { h } from "../../vendor/preact.js";
import { SavedBackups } from "./saved.js";

/** @param {Fields} plan */
export const planBadges = ({ state, paused }) => el("span.row", badge(state), paused === "yes" && badge("paused"));

/** @param {string} key @param {string} title @returns {Column} */
const timeColumn = (key, title) => ({ key, title, isOptional: true, cell: (plan) => plan[key] && dateTime(plan[key]) });

/** @type {Column[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: ({ name }) => link(`backups/${name}`, name) },
  { key: "state", title: "State", cell: planBadges },
  timeColumn("last-backup", "Last backup"),
  timeColumn("last-offsite", "Last off-site copy"),
  timeColumn("next-backup", "Next backup"),
  { key: "dir", title: "Directory", isOptional: true, cell: ({ node, dir }) => `${node}:${dir}` },
];

export function PlansPage() {
  const advice = "A plan saves VMs, volumes and the cluster on a schedule. An admin can add one.";
  return [
    pageHeader({ title: "Backups", subtitle: "What is saved, where and when" }, h(CreateButton, { kind: "backups" })),
    whenLoaded(useStore(plans), (rows) => rows.length > 0
      ? [card("Plans", table(COLUMNS, rows)), h(SavedBackups, { plan: undefined })]
      : el(".card", emptyState("backups", "No plans yet", advice))),
  ];
}

/** @param {{id: string}} props */
export function PlanPage({ id: name }) {
  const object = `backups/${name}`;
  return objectPage(useFile(object, "status", parseFields), "backups", (status) => [
    pageHeader({ title: name, badges: planBadges(status), subtitle: "Backup plan" },
      h(Verbs, { kind: "backups", object, name, status, featured: ["run", "verify", "cancel", "set"], hasMenu: true })),
    notice(status.error),
    notice(status["verify-error"]),
    notice(status.warning, "warn"),
    el(".with-aside",
      el(".stack", h(SavedBackups, { plan: name })),
      card("Status", fieldList(status, ["name", "state", "paused", "error", "verify-error", "warning"])),
    ),
  ]);
}
