// What a VM's status means, in a few sentences.

import { useFile } from "../../live/resource.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { capitalised, dateTime, plural, shortTime, size } from "../../ui/format.js";
import { card, item, link, nodeLink, webLink } from "../../ui/layout.js";
import { publishedPorts } from "./ports.js";

/** @type {Fields} */
const STATE_DETAILS = {
  defined: "It has not been started yet.",
  paused: "Its CPUs are stopped, and it keeps its memory.",
  suspended: "Its memory is saved, and it continues when you resume it.",
  asleep: "It wakes when it is used.",
};

/** @param {VmProps} props */
export function About({ object, vm }) {
  const health = useFile(object, "health", parseFields).data;
  const snapshots = vm.snapshots && `It has ${plural(Number(vm.snapshots), "snapshot")}.`;
  return card("About",
    [
      vm.note && el("p.prose", vm.note),
      el("ul.items",
        item("node", el("span", capitalised(vm.state), vm.node && [" on ", nodeLink(vm.node)]), stateText(vm)),
        vm.url && item("web", webLink(vm.url), vm.public ? "Anyone can open it." : "It opens after a login."),
        vm.health && item("events", healthTitle(vm), health?.reason ?? health?.check),
        item("cpu", `${plural(Number(vm.cpus), "CPU")} and ${size(vm.memory)} of memory`, diskText(vm)),
        item("ipam", vm.ip ?? "No address", networkText(vm)),
        item("backups", backupTitle(vm), snapshots),
        item("users", `Owned by ${vm.owner}`, vm.users && `Shared with ${vm.users.replaceAll(",", ", ")}.`),
        vm.expires && item("alert", `Expires at ${dateTime(vm.expires)}`, "It is then deleted, with its disk."),
        vm.protect && item("check", "Protected", "It cannot be deleted, and its disk cannot be replaced."),
      ),
    ],
    link(`${object}/status`, "Full status"));
}

/** @param {Fields} vm */
function stateText(vm) {
  if (vm.recovery === "running") return `It is being restored from a backup, because ${vm["recovery-from"]} is lost.`;
  if (vm.recovery === "failed") return `It cannot be recovered: ${vm["recovery-error"]}.`;
  if (vm.recovery === "waiting") return capitalised(vm.error ?? "");
  if (vm["node-lost"]) return "Its node is lost, so this may no longer be true.";
  if (vm.state === "waiting") return capitalised(vm.why ?? "");
  if (vm.state !== "running") return STATE_DETAILS[vm.state];
  return [
    vm.started && `It started at ${shortTime(vm.started)}. `,
    vm.guest === "ready" ? "The guest answers." : "The guest's agent has not answered.",
    vm.service && ` Its service is ${vm.service}.`,
    vm.idle && ` It sleeps after ${vm.idle} without use.`,
  ];
}

/** @param {Fields} vm */
function healthTitle({ health }) {
  if (health === "healthy") return "Its checks pass";
  return health === "unknown" ? "Its checks have no result" : `It is ${health}`;
}

/** @param {Fields} vm */
function diskText({ image, disk, volumes }) {
  const more = volumes ? ` and ${plural(volumes.split(",").length, "volume")}` : "";
  return `It boots ${image}, with ${disk ? `a disk of ${size(disk)}` : "no disk"}${more}.`;
}

/** @param {Fields} vm */
function networkText(vm) {
  const { pool, publish, allow, egress } = vm;
  return [
    `It is in pool ${pool}.`,
    publish && [" Its host forwards ", publishedPorts(vm).map((port, index) => [index > 0 && ", ", port]), "."],
    (allow || egress) && " Rules limit its traffic.",
  ];
}

/** The status knows only the runs of plans, not the backups between them. @param {Fields} vm */
function backupTitle({ "last-backup": last = "never" }) {
  return last === "never" ? "No scheduled backup yet" : `Last scheduled backup at ${shortTime(last)}`;
}
