// A node's capacity, use and VMs.

import { useFile } from "../../live/resource.js";
import { el } from "../../ui/element.js";
import { bytes, count, percent, plural, vmName } from "../../ui/format.js";
import { usageBar } from "../../ui/gauges.js";
import { icon } from "../../ui/icons.js";
import { link, nodeLink } from "../../ui/layout.js";
import { badge, condition, dot } from "../../ui/states.js";

const VMS_SHOWN = 12;

/** @param {{node: Fields, isLeader: boolean, sample?: Fields, vmRows: Fields[]}} props */
export function NodeCard({ node, isLeader, sample, vmRows }) {
  const hidden = vmRows.length - VMS_SHOWN;
  return el("section.card.node-card", { "aria-label": node.name },
    el("header",
      el(".row", icon("node"), el("h2", nodeLink(node.name)), el("span.tag", isLeader ? "leader" : node.role)),
      el(".row", nodeBadges(node)),
    ),
    el(".meters", useCapacity(node.name, sample).map(({ label, used, total, allocated, fraction }) => el(".meter",
      el(".spread", el("span", label), el("span", el("strong", used), el("span.muted", ` ${total}`))),
      usageBar(fraction),
      el("small.muted", allocated),
    ))),
    el(".chips",
      vmRows.slice(0, VMS_SHOWN).map((vm) => link(`vms/${vm.id}`, dot(condition(vm)), vmName(vm))),
      hidden > 0 && link(`nodes/${node.name}`, `${count(hidden)} more`),
      vmRows.length === 0 && el("span.muted", "No VMs here. Create one with New VM, and start it."),
    ),
  );
}

/** @param {Fields} node */
export const nodeBadges = (node) => [node.schedule !== "open" && badge(node.schedule), badge(condition(node))];

/**
 * For each resource, the host's use and the scheduler's allocation.
 * @param {string} name
 * @param {Fields} sample
 */
export function useCapacity(name, sample = {}) {
  const object = `nodes/${name}`;
  /** @type {Loaded<Record<string, number>>} */
  const { data: node } = useFile(object, "json", JSON.parse, { subjects: [object, "vms", "jobs"] });
  /** @param {string} label @param {string} key */
  const space = (label, key) => ({
    label,
    used: sample[key] ? bytes(Number(sample[key])) : "–",
    total: sample[key] ? `of ${bytes(Number(sample[`${key}-total`]))}` : "",
    fraction: Number(sample[key]) / Number(sample[`${key}-total`]),
    allocated: node && `${bytes(node[`${key}_promised`])} of ${bytes(node[key])} allocated`,
  });
  const cpu = {
    label: "CPU",
    used: sample.cpu ? percent(Number(sample.cpu)) : "–",
    total: node ? `of ${plural(node.cpus, "core")}` : "",
    fraction: Number(sample.cpu) / 100,
    allocated: node && `${plural(node.vcpus_promised, "vCPU")} allocated`,
  };
  return [cpu, space("Memory", "memory"), space("Disk", "disk")];
}
