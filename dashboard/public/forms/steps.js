// Runs the steps of a form in order. Each step is one line of the shell.

import { execute, messageOf } from "../tree/client.js";
import { useRef, useState } from "../vendor/hooks.js";

/** @param {Command} command @returns {Step} */
export const writeStep = (command) => ({ shell: command.shell, run: () => execute(command) });

/** @param {Event} event */
const askBeforeLeaving = (event) => event.preventDefault();

export function useSteps() {
  const [state, setState] = useState(/** @type {{running?: Step, cancel?: () => void, error?: string}} */ ({}));
  // After a refusal, the corrected form must not create the same object again.
  const done = useRef(/** @type {Set<string>} */ (new Set()));

  /** Returns whether all have succeeded. @param {Step[]} steps */
  const run = async (steps) => {
    const controller = new AbortController();
    addEventListener("beforeunload", askBeforeLeaving);
    try {
      for (const step of steps.filter(({ shell }) => !done.current.has(shell))) {
        controller.signal.throwIfAborted();
        setState({ running: step, cancel: () => controller.abort() });
        await step.run(controller.signal);
        done.current.add(step.shell);
      }
      return true;
    } catch (error) {
      const reason = controller.signal.aborted ? "Interrupted." : messageOf(error);
      setState({ error: [reason, ...[...done.current].map((shell) => `Already done: ${shell}`)].join("\n") });
      return false;
    } finally {
      removeEventListener("beforeunload", askBeforeLeaving);
    }
  };
  return { ...state, run };
}
