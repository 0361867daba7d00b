// The form of one verb of a ctl file.

import { fitting, pick } from "../forms/assignments.js";
import { FormDialog } from "../forms/dialog.js";
import { callStep, writeStep } from "../forms/steps.js";
import { read } from "../tree/client.js";
import { verbCommand } from "../tree/commands.js";
import { parseAttributes, parseFields } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { capitalised } from "../ui/format.js";
import { navigate, notice } from "../ui/layout.js";
import { openDialog } from "../ui/overlays.js";
import { describeLosses } from "./forget.js";
import { offeredFields } from "./offers.js";
import { describeRecovery } from "./recover.js";

const DESTRUCTIVE = [
  "kill", "delete", "revert", "remove-snapshot", "blank-disk", "cancel", "purge", "leave", "remove", "forget",
  "disable", "rollback",
];
/** After these, the object's own page has nothing to show. */
const FINAL = ["delete", "remove", "forget"];

/** @type {Fields} */
export const VM_WARNINGS = {
  revert: "Everything written since the snapshot is lost, and a running guest is killed. Take a snapshot to keep it.",
  rollback: "Its disk and volumes lose what was written since the update. A snapshot keeps the present state.",
  delete: "The first disk and all snapshots are deleted too. This cannot be undone.",
  "blank-disk": "The cluster stops looking for the disk, and the guest starts afresh.",
  "undo-recovery": "Nothing is deleted: what the VM has written since its recovery stays in new kept volumes.",
};

/** @param {string} verb */
export const isDestructive = (verb) => DESTRUCTIVE.includes(verb);

/**
 * @param {Schema} tables
 * @param {Target} target
 * @param {Verb & Action & {label: string, needs: Fields}} action
 */
export async function openVerbForm(tables, { kind, object, name, status }, action) {
  const { verb, label, only, needs } = action;
  const current = verb === "set" ? await readSettings(kind, object) : undefined;
  const isFolded = current && !only;
  let fields = offeredFields(only ? pick(action.fields, only) : action.fields);
  const format = kind === "vms" && current ? await readFormat(status.image) : undefined;
  if (format) fields = fitting(fields, format);
  if (!current) fields = fields.map(withFlagOff);
  // The object's state decides these attributes.
  fields = fields.filter((field) => !action.offers.some((offer) => field.name in offer.with));
  const title = `${label}: ${name}`;

  /** @type {import("../forms/dialog.js").FormProps & {fields: Field[]}} */
  const form = {
    title,
    intro: [
      !current && el("p.muted", `${capitalised(action.help)}.`),
      kind === "vms" && notice(VM_WARNINGS[verb], "warn"),
      needs.force && notice(`It is ${status.state}, and is stopped first.`, "warn"),
      verb === "forget" && await describeLosses(kind, name),
      verb === "recover" && await describeRecovery(object),
    ],
    submitLabel: current ? "Save" : label,
    isDestructive: isDestructive(verb),
    fields,
    subjects: isFolded ? tables.subjects[kind] : [],
    featured: isFolded && kind === "vms" ? ["name", "tags", "cpus", "memory", "disk", "image", "note"] : [],
    vm: status,
    initial: action.initial,
    current,
    resets: tables.reset[kind],
    toSteps: (assignments) => {
      const command = verbCommand(object, verb, [...Object.entries(needs), ...assignments], status.name);
      return [tables.call[kind] ? callStep(title, command) : writeStep(command)];
    },
    onDone: () => {
      if (FINAL.includes(verb) && `${location.hash.split("?")[0]}/`.startsWith(`#/${object}/`)) navigate(kind);
    },
  };
  if (!isFolded || format !== "oci") return openDialog(FormDialog, form);

  // The overview loads this module, and needs none of these.
  const [{ EditContainerDialog, ROW_ATTRIBUTES }, { rowsOfVm }] =
    await Promise.all([import("./container/form.js"), import("./container/rows.js")]);
  // Only the JSON tells a value of several lines from several variables.
  const { env } = JSON.parse(await read(`${object}/json`)).spec;
  form.fields = fields.filter((field) => !ROW_ATTRIBUTES.includes(field.name));
  return openDialog(EditContainerDialog, { form, vm: status, saved: rowsOfVm(env ?? [], current) });
}

/** Unlike an attribute, the flag of a verb is off unless it is given. @param {Field} field */
const withFlagOff = (field) => (field.form === "yes|no" ? { ...field, default: "no" } : field);

/**
 * The values that `set` can change. Only VMs and nodes have a `spec`.
 * @param {string} kind
 * @param {string} object
 */
async function readSettings(kind, object) {
  const status = parseFields(await read(`${object}/status`));
  if (kind !== "vms" && kind !== "nodes") return status;
  // The spec of an older VM lacks `hardware`.
  const { name, owner, hardware } = status;
  return { name, owner, hardware, ...parseAttributes(await read(`${object}/spec`)) };
}

/** @param {string} image */
async function readFormat(image) {
  try {
    return parseFields(await read(`images/${image}/status`)).format;
  } catch {
    // An ejected ISO may be gone, and a confined user sees no images.
    return undefined;
  }
}
