// The steps that create a volume or a secret for a later step. A taken name is refused, so nothing is ever reused.

import { commit } from "../tree/call.js";
import { execute, write } from "../tree/client.js";
import { createCommand, shellLine, verbCommand } from "../tree/commands.js";

/** @param {"volumes" | "secrets"} kind @param {Assignment[]} assignments @returns {Step} */
export function undoableCreation(kind, assignments) {
  const command = createCommand(kind, assignments);
  const { name } = Object.fromEntries(assignments);
  return {
    shell: kind === "secrets" ? `${command.shell} < FILE` : command.shell,
    run: () => commit(command),
    // The node refuses this if a VM has the object after all.
    undo: () => execute(verbCommand(`${kind}/${name}`, "delete")),
  };
}

/** @param {string} name @param {string | File} value @returns {Step} */
export function secretValueStep(name, value) {
  return {
    shell: `${shellLine(["secret", "set", name])} < FILE`,
    isRepeated: true,
    run: async () => {
      // The node would take an empty write for no write at all.
      if (new Blob([value]).size === 0) throw new Error("the value is empty and was not saved");
      await write(`secrets/${name}/value`, value);
    },
  };
}

/** @param {Assignment[]} assignments @param {string | File} value @returns {Step[]} */
export function secretSteps(assignments, value) {
  const { name = "NAME" } = Object.fromEntries(assignments);
  return [undoableCreation("secrets", assignments), { ...secretValueStep(name, value), isImplied: true }];
}
