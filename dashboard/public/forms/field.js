// The label, control and help of one field of /schema.

import { useResource } from "../live/resource.js";
import { el } from "../ui/element.js";
import { capitalised } from "../ui/format.js";
import { h } from "../vendor/preact.js";
import { readChoices } from "./choices.js";

const ACRONYMS = /\b(cpu|dhcp|dns|ha|http|iops|ip|mac|mtu|nat|nic|ssh|tpm|uid|url|vlan|vm)(?=s?\b)/g;
/** @type {Fields} */
const LABELS = {
  after: "Wait for",
  allow: "Incoming traffic",
  argv: "Arguments",
  cdrom: "CD-ROM",
  cmd: "Command",
  dir: "Directory",
  egress: "Outgoing traffic",
  env: "Variables",
  every: "Schedule",
  grace: "Time to stop",
  ha: "Failover",
  in: "Input",
  offsite: "Off-site copy",
  publish: "Published ports",
  "upkeep-every": "Schedule of upkeep",
  userdata: "User data",
  "verify-every": "Schedule of verification",
  within: "Confine to VMs",
  workdir: "Working directory",
};
/** They take a time of day. */
const SCHEDULES = ["every", "upkeep-every", "verify-every"];

/** Most labels stay close to the attribute's name, which the help and the shell use. @param {string} name */
const labelOf = (name) =>
  LABELS[name] ?? capitalised(name.replaceAll("-", " ").replace(ACRONYMS, (word) => word.toUpperCase()));

/** Without a known default, yes or no needs a third state. @param {Field} field */
const isCheckbox = (field) => field.default === "yes" || field.default === "no";

/**
 * @param {Field} field
 * @param {string} value
 * @param {(value: string) => void} onChange
 * @param {Fields} vm the VM whose devices and snapshots are offered
 */
export function fieldView(field, value, onChange, vm) {
  const { name, control } = field;
  const identity = { id: `field-${name}`, "aria-describedby": `help-${name}` };
  const label = el("label", { for: identity.id }, field.label ?? labelOf(name));
  const help = el("small.muted", { id: `help-${name}` },
    capitalised(field.help), control === "list" && "; one per line",
    SCHEDULES.includes(name) && !field.help.includes("UTC") && "; without a zone, times are in UTC");
  if (isCheckbox(field)) {
    const box = el("input", {
      ...identity,
      type: "checkbox",
      checked: (value || field.default) === "yes",
      onChange: (event) => onChange(event.currentTarget.checked ? "yes" : "no"),
    });
    return el(".field", { key: name }, el(".row", box, label), help);
  }

  /** @type {ElementAttributes} */
  const common = { ...identity, value, required: field.required };
  if (control === "choice") {
    common.onChange = (event) => onChange(event.currentTarget.value);
    return el(".field", { key: name }, label, h(Choice, { field, value, vm, common }), help);
  }
  const isMultiline = control === "text" || control === "list";
  return el(isMultiline ? ".field.wide" : ".field", { key: name },
    el(".spread", label, el("small.muted", hintOf(field))),
    el(isMultiline ? "textarea" : "input", {
      ...common,
      placeholder: field.default ?? "",
      spellcheck: false,
      autocapitalize: "off",
      onInput: (event) => onChange(event.currentTarget.value),
    }),
    help,
  );
}

/** A form with punctuation shows a syntax, but one such as NAME only repeats the label. @param {Field} field */
const hintOf = ({ form = "", range }) => (/[^A-Z]/.test(form) ? form : range);

/** @param {string} value */
const option = (value) => el("option", { value }, value);

/** @param {{field: Field, value: string, vm: Fields, common: ElementAttributes}} props */
function Choice({ field, value, vm, common }) {
  const { data: names, error } = useResource(field.name, () => readChoices(field, vm), {});
  // A confined user may name objects without being able to list them.
  if (error) return el("input", common);
  const groups = Object.entries(field.groups ?? {}).filter(([, members]) => members.length > 0);
  const offered = [...(names ?? []), ...groups.flatMap(([, members]) => members)];
  return el("select", common,
    el("option", { value: "" }, names && offered.length === 0 ? "None available" : unsetText(field)),
    names?.map(option),
    groups.map(([label, members]) => el("optgroup", { key: label, label }, members.map(option))),
    value && !offered.includes(value) && option(value),
  );
}

/** @param {Field} field */
function unsetText(field) {
  if (field.required) return "Choose…";
  return field.default ? `Default: ${field.default}` : "–";
}
