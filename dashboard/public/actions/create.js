// The forms that create an object. Their fields come from /schema.

import { FormDialog } from "../forms/dialog.js";
import { commit } from "../tree/call.js";
import { createCommand } from "../tree/commands.js";
import { navigate } from "../ui/layout.js";
import { openDialog } from "../ui/overlays.js";
import { ImportDialog } from "./import-image.js";
import { LaunchDialog } from "./launch.js";
import { offeredFields } from "./offers.js";
import { SecretDialog } from "./secret.js";

/** @type {Record<string, {submitLabel?: string, featured?: string[], initial?: Fields} | undefined>} */
const FORMS = {
  jobs: {
    submitLabel: "Run",
    featured: ["cmd", "queue", "isolation", "cpus", "memory", "timeout", "retries"],
    // Otherwise the job would wait for input.
    initial: { in: "none" },
  },
  storage: { submitLabel: "Add" },
  backups: {
    featured: ["name", "dir", "node", "tag", "every", "keep-daily", "keep-weekly"],
    initial: { every: "0 2 * * *", "keep-daily": "7", "keep-weekly": "4" },
  },
};

/** @param {CreatedKind} kind @param {CreateProps} props */
export function openCreateForm(kind, props) {
  if (kind === "vms") return openDialog(LaunchDialog, props);
  if (kind === "images") return openDialog(ImportDialog, props);
  if (kind === "secrets") return openDialog(SecretDialog, props);
  const { submitLabel = "Create", featured, initial } = FORMS[kind] ?? {};
  return openDialog(FormDialog, {
    title: props.title,
    submitLabel,
    featured,
    initial: { ...initial, ...props.initial },
    fields: offeredFields(props.tables.fields[kind]),
    subjects: props.tables.subjects[kind],
    toSteps: (assignments) => [createStep(kind, assignments)],
  });
}

/** @param {CreatedKind} kind @param {Assignment[]} assignments @returns {Step} */
function createStep(kind, assignments) {
  const command = createCommand(kind, assignments);
  return {
    shell: command.shell,
    run: async () => {
      const id = parseInt(await commit(command));
      if (kind === "jobs") navigate(`jobs/${id}`);
    },
  };
}
