// Runs the steps of a form in order. Each step is one line of the shell.

import { dismissAfterRestart } from "../live/pending-restart.js";
import { call, commit } from "../tree/call.js";
import { messageOf } from "../tree/client.js";
import { announceFailureOfForm, announceReply } from "../ui/announcements.js";
import { navigate } from "../ui/layout.js";
import { useRef, useState } from "../vendor/hooks.js";

/** @param {Command} command @returns {Step} */
export const writeStep = (command) => ({ shell: command.shell, writes: [command], run: () => commit(command) });

/** Announces the verb's outcome. @param {string} title @param {VerbCommand} command @returns {Step} */
export const callStep = (title, command) => ({
  shell: command.shell,
  writes: [command],
  activity: "Waiting for the outcome",
  isOnNode: true,
  run: async () => {
    const outcome = announceReply(title, await call(command));
    if (command.object.startsWith("vms/") && command.line.startsWith("set ")) {
      dismissAfterRestart(command.object, outcome);
    }
  },
});

/** The failure of a closed form is announced. @param {string} title @param {() => boolean} isOpen */
export function useSteps(title, isOpen) {
  const [state, setState] = useState(/** @type {{running?: Step, cancel?: () => void, errors?: string[]}} */ ({}));
  // After a refusal, the corrected form must not create the same object again.
  const done = useRef(/** @type {Set<string>} */ (new Set()));

  /** Returns whether all have succeeded. @param {Step[]} steps */
  const run = async (steps) => {
    const controller = new AbortController();
    let needsTab = true;
    // What an earlier attempt had to keep may have data by now, so it is never undone.
    /** @type {Step[]} */
    const taken = [];
    /** @param {Event} event */
    const askBeforeLeaving = (event) => needsTab && event.preventDefault();
    addEventListener("beforeunload", askBeforeLeaving);
    try {
      for (const step of steps.filter(({ shell }) => !done.current.has(shell))) {
        controller.signal.throwIfAborted();
        needsTab = !step.isOnNode || step !== steps.at(-1);
        setState({ running: step, cancel: () => controller.abort() });
        await step.run(controller.signal, (path) => isOpen() && navigate(path));
        if (!step.isRepeated) done.current.add(step.shell);
        taken.push(step);
      }
      return true;
    } catch (error) {
      const reason = controller.signal.aborted ? "Interrupted." : messageOf(error);
      needsTab = true;
      for (const { shell, undo } of taken.reverse()) {
        // The lines below name what could not be undone.
        await undo?.().then(() => done.current.delete(shell), () => {});
      }
      const lines = [reason, ...[...done.current].map((shell) => `Already done: ${shell}`)];
      if (isOpen()) setState({ errors: lines });
      else announceFailureOfForm(title, lines);
      return false;
    } finally {
      removeEventListener("beforeunload", askBeforeLeaving);
    }
  };
  return { ...state, run };
}
