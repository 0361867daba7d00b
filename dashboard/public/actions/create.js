// The buttons that create a VM or a job. Their forms come from /schema.

import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute } from "../tree/client.js";
import { createCommand } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { icon } from "../ui/icons.js";
import { navigate } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { CommandDialog } from "./dialog.js";

/** @type {Record<"vms" | "jobs", {title: string, submitLabel: string, featured: string[], initial?: Fields}>} */
export const FORMS = {
  vms: {
    title: "New VM",
    submitLabel: "Create",
    featured: ["name", "image", "cpus", "memory", "disk", "node", "ssh-key"],
  },
  jobs: {
    title: "New job",
    submitLabel: "Run",
    featured: ["cmd", "queue", "isolation", "cpus", "memory", "timeout", "retries"],
    // Otherwise the job would wait for input.
    initial: { in: "none" },
  },
};

/** @param {{kind: keyof FORMS, isSecondary?: boolean}} props */
export function CreateButton({ kind, isSecondary }) {
  const [isOpen, setOpen] = useState(false);
  const attributes = useStore(schema).data?.new[kind];
  return [
    el(isSecondary ? "button.button" : "button.button.primary", { disabled: !attributes, onClick: () => setOpen(true) },
      icon("add"), FORMS[kind].title),
    isOpen && attributes && h(CommandDialog, {
      ...FORMS[kind],
      attributes,
      toCommand: (assignments) => createCommand(kind, assignments),
      submit: async (command) => navigate(`${kind}/${parseInt(await execute(command))}`),
      onClose: () => setOpen(false),
    }),
  ];
}
