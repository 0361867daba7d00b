// One VM: its heading, verbs and tabs.

import { forkButton } from "../../actions/fork.js";
import { mayEnter } from "../../actions/offers.js";
import { vmVerbs } from "../../actions/verbs.js";
import { me } from "../../live/connection.js";
import { useFile } from "../../live/resource.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { capitalised, joined, plural, size, vmName } from "../../ui/format.js";
import { notice, objectPage, pageHeader, tagList } from "../../ui/layout.js";
import { badge, shownState } from "../../ui/states.js";
import { useEffect } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";
import { ObjectEvents } from "../events.js";
import { vmOperations } from "../operations/running.js";
import { Backups } from "./backups.js";
import { Console } from "./console.js";
import { Hardware } from "./hardware.js";
import { LastOutput } from "./last-output.js";
import { Logs } from "./logs.js";
import { Network } from "./network.js";
import { Screen } from "./screen.js";
import { Shell } from "./shell.js";
import { Snapshots } from "./snapshots.js";
import { Status } from "./status.js";
import { Summary } from "./summary.js";

/** The keys of `status` that report trouble, each with the words that introduce it. */
const TROUBLES = {
  error: "Error",
  warning: "Warning",
  "migration-error": "The last migration did not complete",
  "update-error": "The last update failed",
  "device-error": "The last change of devices failed",
  "disk-trouble": "Its disk cannot be copied",
  "disk-job-error": "The last operation on its disk did not complete",
  "disk-write-error": "Its disk could not be written",
  "backup-error": "The last scheduled backup failed",
  "cloud-init-errors": "cloud-init failed",
};

/** @type {{name: string, view: import("preact").FunctionComponent<VmProps>, isListed?: (vm: Fields) => unknown}[]} */
const TABS = [
  { name: "summary", view: Summary },
  { name: "shell", view: Shell, isListed: mayEnter },
  { name: "console", view: Console },
  { name: "logs", view: Logs, isListed: mayEnter },
  { name: "screen", view: Screen, isListed: (vm) => vm.display },
  { name: "hardware", view: Hardware },
  { name: "network", view: Network },
  { name: "snapshots", view: Snapshots },
  { name: "backups", view: Backups, isListed: () => !me.value.within },
  { name: "events", view: ObjectEvents },
  { name: "status", view: Status },
];

/** @type {Record<string, string[] | undefined>} */
const VERBS_BY_STATE = {
  running: ["stop", "restart"],
  paused: ["resume", "stop"],
  suspended: ["resume"],
  asleep: ["resume", "stop"],
  starting: ["stop"],
  waiting: ["stop"],
  stopping: ["kill"],
};
/** The tabs offer these beside the device or snapshot that they change. */
const VERBS_IN_TABS = [
  "address", "revert", "remove-snapshot", "move", "blank-disk", "attach", "detach", "add-nic", "remove-nic", "set-nic",
  "eject", "insert", "fork",
];

/** @param {{id: string, tab?: string}} props */
export function VmPage({ id, tab }) {
  const object = `vms/${id}`;
  const status = useFile(object, "status", parseFields);
  const current = TABS.find(({ name }) => name === tab) ?? TABS[0];
  // The URL may have the VM's name, but events have its number.
  const number = status.data?.id ?? id;
  useEffect(() => {
    if (number !== id) location.replace(`#/vms/${number}/${current.name}`);
  }, [number]);

  return number === id && objectPage(status, "vms", (vm) => [
    header(vm),
    notices(vm),
    vm.error && mayEnter(vm) && h(LastOutput, { object }),
    !vm.error && vm["update-error"] && mayEnter(vm) && h(LastOutput, { object, file: "update-output" }),
    vmOperations(vm),
    el("nav.tabs", { "aria-label": "VM" }, TABS.map(({ name, isListed }) => Boolean(!isListed || isListed(vm)) &&
      el("a", { href: `#/${object}/${name}`, "aria-current": name === current.name && "page" }, capitalised(name)))),
    h(current.view, { object, vm }),
  ]);
}

/** @param {Fields} vm */
function header(vm) {
  const subtitle = joined(vm.image, plural(Number(vm.cpus), "CPU"), size(vm.memory), vm.ip, vm.node);
  const badges = [badge(shownState(vm)), vm.health !== "unknown" && badge(vm.health), tagList(vm.tags)];
  const extra = vm.state === "running" && vm.guest === "ready" && vm.disk && forkButton(vm);
  const versions = hasNewerImage(vm) ? ["update", "rollback"] : ["rollback"];
  const featured = [...(VERBS_BY_STATE[vm.state] ?? ["start"]), ...versions, "set"];
  return pageHeader({ title: vmName(vm), badges, subtitle },
    vmVerbs(vm, featured, { extra, hasMenu: true, elsewhere: VERBS_IN_TABS }));
}

/** @param {Fields} vm */
const hasNewerImage = (vm) => Boolean(vm["newer-image"] && vm.service && !vm.update);

/** @param {Fields} vm */
function notices(vm) {
  const troubles = Object.entries(TROUBLES).filter(([key]) => vm[key]);
  return [
    troubles.map(([key, lead]) => notice(`${lead}: ${vm[key]}`, vm.state === "failed" ? "bad" : "warn")),
    vm["disk-missing"] && notice("Its disk is missing. Restore it under Backups, or give it up under Hardware."),
    vm["update-fallback"] && vm["rollback-to"] && notice("Choose Roll back to return to the old version.", "busy"),
    vm["update-fallback"] && !vm["rollback-to"] && vmVerbs(vm, [
      { verb: "revert", label: "Go back", initial: { name: vm["update-fallback"], "with-image": "yes" } },
    ]),
    vm.update && notice(`It is being updated: ${vm.update}.`, "busy"),
    hasNewerImage(vm) && notice("There is a newer version of its image. Choose Update to take it.", "busy"),
    vm["next-start"] && notice(["Restart it to apply ", el("code", vm["next-start"]), "."], "busy"),
  ];
}
