// The buttons that create an object. Their forms come from /schema.

import { images, schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute } from "../tree/client.js";
import { createCommand, verbCommand } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { icon } from "../ui/icons.js";
import { navigate } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { CommandDialog } from "./dialog.js";
import { mayCreate } from "./offers.js";

/** It is no attribute, but a file of the new VM. @type {Attribute} */
const USERDATA = { name: "userdata", form: "TEXT", help: "cloud-init user data: #cloud-config or a script" };

/** @typedef {{title: string, submitLabel: string, featured: string[], initial?: Fields}} Form */

/** @type {Record<CreatedKind, Form>} */
export const FORMS = {
  vms: {
    title: "New VM",
    submitLabel: "Create",
    featured: ["name", "image", "cpus", "memory", "disk", "pool", "cdrom", "tags", "ssh-key", "userdata"],
  },
  jobs: {
    title: "New job",
    submitLabel: "Run",
    featured: ["cmd", "queue", "isolation", "cpus", "memory", "timeout", "retries"],
    // Otherwise the job would wait for input.
    initial: { in: "none" },
  },
  users: { title: "New user", submitLabel: "Create", featured: ["name", "role", "within"] },
  volumes: { title: "New volume", submitLabel: "Create", featured: ["name", "size", "storage", "image", "from"] },
  storage: { title: "Add Ceph pool", submitLabel: "Add", featured: ["name", "pool", "monitors", "user", "secret"] },
  backups: {
    title: "New plan",
    submitLabel: "Create",
    featured: ["name", "dir", "node", "tag", "every", "keep-daily", "keep-weekly"],
    initial: { every: "0 2 * * *", "keep-daily": "7", "keep-weekly": "4" },
  },
  ipam: { title: "New pool", submitLabel: "Create", featured: ["name", "network", "users"] },
};

/** @param {{kind: keyof FORMS, isSecondary?: boolean}} props */
export function CreateButton({ kind, isSecondary }) {
  const [isOpen, setOpen] = useState(false);
  const attributes = useStore(schema).data?.new[kind];
  return mayCreate(kind) && [
    el(isSecondary ? "button.button" : "button.button.primary", { disabled: !attributes, onClick: () => setOpen(true) },
      icon("add"), FORMS[kind].title),
    isOpen && attributes && h(CommandDialog, {
      ...FORMS[kind],
      attributes: kind === "vms" ? [...attributes, USERDATA] : attributes,
      toCommand: (assignments) => createCommand(kind, kind === "vms" ? vmAssignments(assignments) : assignments),
      submit: async (command, { userdata, id }) => {
        if (userdata?.trim() && id) throw new Error("With user data, leave out id, which may name an existing VM.");
        const object = `${kind}/${parseInt(await execute(command))}`;
        if (userdata?.trim()) await saveUserdata(object, userdata);
        if (kind === "vms" || kind === "jobs") navigate(object);
      },
      onClose: () => setOpen(false),
    }),
  ];
}

/** An installer usually needs a display, so an ISO gets one by default. @param {Assignment[]} entered */
function vmAssignments(entered) {
  const { image, display } = Object.fromEntries(entered);
  const isIso = images.value.data?.some(({ name, format }) => name === image && format === "iso");
  const assignments = entered.filter(([name]) => name !== USERDATA.name);
  if (isIso && !display) assignments.push(["display", "vnc"]);
  return assignments;
}

/** Deletes the new VM if that fails, so that the form can be sent again. @param {string} vm @param {string} text */
async function saveUserdata(vm, text) {
  try {
    await execute({ path: `${vm}/userdata`, line: text.replace(/\n$/, ""), shell: "" });
  } catch (error) {
    await execute(verbCommand(vm, "delete"));
    throw error;
  }
}
