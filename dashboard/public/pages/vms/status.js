// A VM's `status`, `health` and `why`, as the tree has them.

import { useFile } from "../../live/resource.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { card, fieldList, whenLoaded } from "../../ui/layout.js";
import { ShellLine } from "../../ui/shell-line.js";
import { h } from "../../vendor/preact.js";

/** @param {VmProps} props */
export function Status({ object, vm }) {
  const health = useFile(object, "health", parseFields);
  const why = useFile(object, "why", String, { subjects: [object, "nodes"] });
  const noChecks = el("p.prose.muted", "It has no checks. Choose Edit, and add a check such as tcp:22.");
  return [
    card("Status", fieldList(vm)),
    el(".halves",
      card("Health", vm.health ? whenLoaded(health, fieldList) : noChecks),
      card("Placement", whenLoaded(why, (text) => el("p.prose", text || "A node is chosen when it starts."))),
    ),
    h(ShellLine, { line: `blixard cat ${object}/status` }),
  ];
}
