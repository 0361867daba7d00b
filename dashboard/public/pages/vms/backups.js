// A VM's backups, and the plans that make them.

import { BackUpDialog } from "../../actions/back-up.js";
import { CreateButton } from "../../actions/create-button.js";
import { mayCreateFor } from "../../actions/offers.js";
import { planNames } from "../../live/backups.js";
import { plans, readEach } from "../../live/cluster.js";
import { useResource } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { read } from "../../tree/client.js";
import { el } from "../../ui/element.js";
import { dateTime } from "../../ui/format.js";
import { button, card, item, link, whenLoaded } from "../../ui/layout.js";
import { openDialog } from "../../ui/overlays.js";
import { h } from "../../vendor/preact.js";
import { planBadges } from "../backups/plans.js";
import { SavedBackups } from "../backups/saved.js";

/** @param {string} id */
async function readCoveringPlans(id) {
  const names = await planNames();
  const covered = await readEach(names, (name) => read(`backups/${name}/vms`));
  return names.filter((_, index) => covered[index].split("\n").includes(id));
}

/** @param {VmProps} props */
export function Backups({ object, vm }) {
  const covering = useResource(object, () => readCoveringPlans(vm.id), { subjects: [object, "backups"] });
  const all = useStore(plans).data ?? [];
  return [
    whenLoaded(covering, (names) => {
      if (names.length === 0) return uncovered(vm, all);
      return card("Plans that cover it",
        el("ul.items", all.filter(({ name }) => names.includes(name)).map(planItem)),
        mayCreateFor(vm) && button("backups", "Back up now", () => openDialog(BackUpDialog, { vm, plans: names })));
    }),
    h(SavedBackups, { vm }),
  ];
}

/** @param {Fields} plan */
function planItem(plan) {
  const next = plan["next-backup"] ? `Next run at ${dateTime(plan["next-backup"])}` : "No run is scheduled";
  return item("backups", [link(`backups/${plan.name}`, plan.name), planBadges(plan)], next);
}

/** @param {Fields} vm @param {Fields[]} all */
function uncovered(vm, all) {
  const tags = [...new Set(all.flatMap(({ tag }) => tag?.split(",") ?? []))];
  const advice = tags.length > 0
    ? `To have it backed up, choose Edit and give it one of these tags: ${tags.join(", ")}.`
    : "Backups go to the directory of a plan. An admin can create one, or add this VM to one.";
  return card("No plan covers this VM", el("p.prose.muted", advice),
    h(CreateButton, { kind: "backups", isSecondary: true, initial: { vms: vm.name } }));
}
