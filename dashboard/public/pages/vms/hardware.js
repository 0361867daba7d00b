// A VM's machine, disks, network cards, drives and hostdevs, each with its actions.

import { AddVolumeDialog } from "../../actions/add-volume.js";
import { mayCreateFor } from "../../actions/offers.js";
import { namedVerbs, vmVerbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseFields, parseTable } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { joined, plural, size } from "../../ui/format.js";
import { button, card, item, itemList, notice, whenLoaded } from "../../ui/layout.js";
import { openDialog } from "../../ui/overlays.js";
import { badge } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";

const BOARD_ATTRIBUTES = ["display", "firmware", "secure-boot", "tpm", "boot-order", "disk-bus", "nic-model"];

/** @param {VmProps} props */
export function Hardware({ object, vm }) {
  return whenLoaded(useFile(object, "devices", parseTable), (devices) => {
    /** @param {string} kind */
    const all = (kind) => devices.filter((device) => device.kind === kind);
    return [
      machine(vm), disks(vm, all("volume")), cards(vm, all("nic")), drives(vm, all("cdrom")),
      hostdevs(vm, all("hostdev")),
    ];
  });
}

/** Only a device that is coming or going has a state worth showing. @param {Fields} device */
const phase = ({ state }) => state !== "present" && badge(state, () => "busy");

/** @param {Fields} vm */
function machine(vm) {
  const board = joined(vm.display ? "display" : "no display", vm.tpm && "TPM", vm["secure-boot"] && "Secure Boot");
  return card("Machine", el("ul.items",
    item("cpu", `${plural(Number(vm.cpus), "CPU")} and ${size(vm.memory)} of memory`, vm["cpu-model"],
      vmVerbs(vm, [{ verb: "set", label: "Resize", only: ["cpus", "memory", "cpu-model"] }])),
    item("vms", vm.firmware?.toUpperCase() ?? "Direct kernel boot", joined(vm["machine-type"], board),
      vmVerbs(vm, [{ verb: "set", only: BOARD_ATTRIBUTES }])),
  ));
}

/** @param {Fields} vm @param {Fields[]} volumes */
function disks(vm, volumes) {
  const first = item("storage", ["First disk", vm["disk-missing"] && badge("missing")],
    vm.disk ? `${size(vm.disk)} on ${vm["storage-name"]}` : "None. Snapshots, forks and backups of volumes need one.",
    vmVerbs(vm, vm.disk
      ? [{ verb: "set", only: ["disk", "iops", "bandwidth"] }, { verb: "move", only: ["storage"] }, "blank-disk"]
      : [{ verb: "set", label: "Add disk", only: ["disk"] }]));
  const extra = mayCreateFor(vm) && button("add", "Add volume", () => openDialog(AddVolumeDialog, { vm }));
  return card("Disks",
    el("ul.items", first, volumes.map((device) => h(Volume, { key: device.source, vm, device }))),
    vmVerbs(vm, ["attach"], { extra }));
}

/** @param {{vm: Fields, device: Fields}} props */
function Volume({ vm, device }) {
  // A confined user cannot read it.
  const { data: volume } = useFile(`volumes/${device.source}`, "status", parseFields);
  const initial = { volume: device.source };
  const place = volume && `${size(volume.size)} on ${volume["storage-name"]}`;
  return item("volumes", [device.source, phase(device), volume?.state === "missing" && badge("missing")],
    joined(place, `serial ${device.name}`, volume?.backup === "no" && "not backed up", volume?.error),
    [
      volume && namedVerbs("volumes", volume, [{ verb: "set", only: ["size", "backup", "iops", "bandwidth"] }]),
      vmVerbs(vm, [{ verb: "move", initial }, { verb: "detach", initial }]),
    ]);
}

/** @param {Fields} vm @param {Fields[]} nics */
function cards(vm, nics) {
  const items = nics.map((nic) => {
    const initial = { name: nic.name };
    return item("ipam", [nic.name, phase(nic)], joined(`${nic.ip} in pool ${nic.source}`, nic.mac),
      vmVerbs(vm, [{ verb: "set-nic", initial }, nic.name === "net" ? "address" : { verb: "remove-nic", initial }]));
  });
  return card("Network cards", itemList(items, "It has no card."), vmVerbs(vm, ["add-nic"]));
}

/** @param {Fields} vm @param {Fields[]} cdroms */
function drives(vm, cdroms) {
  const items = cdroms.map(({ name, source }) => item("cdrom", source || "Empty", name,
    source && vmVerbs(vm, [{ verb: "eject", initial: { image: source } }])));
  // A drive cannot be plugged into a running VM, so the first one comes with the next start.
  const action = cdroms.length > 0 ? "insert" : { verb: "set", label: "Add drive", only: ["cdrom"] };
  return card("CD-ROM drives", itemList(items, "It has no drive."), vmVerbs(vm, [action]));
}

/** @param {Fields} vm @param {Fields[]} devices */
function hostdevs(vm, devices) {
  const items = devices.map((device) =>
    item("hostdevs", [device.name, phase(device)], "Snapshots and backups do not include it."));
  return card("USB and PCI devices",
    [notice(vm["hostdev-problems"], "warn"), itemList(items, "It has no device of its node.")],
    vmVerbs(vm, [{ verb: "set", label: "Choose devices", only: ["hostdev"] }]));
}
