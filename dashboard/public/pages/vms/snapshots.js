// A VM's snapshots.

import { browseButton } from "../../actions/browse.js";
import { forkButton } from "../../actions/fork.js";
import { mayControl } from "../../actions/offers.js";
import { vmVerbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseTable } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { dateTime, joined, size } from "../../ui/format.js";
import { card, emptyState, item, whenLoaded } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";

/** @param {VmProps} props */
export function Snapshots({ object, vm }) {
  const advice = vm.disk
    ? "Choose Snapshot to save its disk as it is now. The VM can keep running."
    : "A snapshot saves a disk, and this VM has none. Add one under Hardware.";
  return card("Snapshots",
    whenLoaded(useFile(object, "snapshots/list", parseTable), (rows) => rows.length > 0
      ? el("ul.items", rows.map((snapshot) => snapshotItem(vm, snapshot)).reverse())
      : emptyState("snapshot", "No snapshots yet", advice)),
    vmVerbs(vm, [{ verb: "set", label: "Schedule", only: ["snapshot-every", "snapshot-keep"] }, "snapshot"]),
  );
}

/** @param {Fields} vm @param {Fields} snapshot */
function snapshotItem(vm, { name, state, created, origin, memory, stored, image, note }) {
  const hasOtherImage = Boolean(image) && image !== "-" && image !== vm.image;
  const hasMemory = memory !== "no";
  return item("snapshot", [name, state !== "ready" && badge(state), origin !== "user" && el("span.tag", origin)],
    [
      note && el("p.note", note),
      joined(dateTime(created), `${size(stored)} of disk`, hasMemory && `${size(memory)} of memory`,
        hasOtherImage && `image ${image}`),
    ],
    [
      state === "ready" && mayControl(vm) && browseButton({
        version: `${vm.name || vm.id}/${name}`, title: `Snapshot ${name} of ${vm.name || vm.id}`, vm: vm.name || vm.id,
      }),
      state === "ready" && hasMemory && forkButton(vm, name),
      vmVerbs(vm, [
        { verb: "revert", initial: hasOtherImage ? { name, "with-image": "yes" } : { name } },
        { verb: "clone", initial: { snapshot: name } },
        { verb: "remove-snapshot", initial: { name } },
      ]),
    ]);
}
