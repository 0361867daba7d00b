// Connects xterm.js to a session in a VM's `exec`.

import { abandon, execute, openSocket, write } from "../../tree/client.js";
import { createTerminal } from "./terminal.js";

/** Well below the largest body of a request. */
const INPUT_CHUNK_BYTES = 32 * 1024;
/** With `in=held`, the input outlasts each request that writes to it. `linger` ends the shell of a closed tab. */
const LOGIN_SHELL = `cmd='exec "$SHELL" -l' env=TERM=xterm-256color in=held linger=30s`;

/**
 * Resolves when the shell exits. An abort hangs it up.
 * @param {HTMLElement} parent
 * @param {string} object
 * @param {AbortSignal} signal
 */
export async function runShell(parent, object, signal) {
  signal.throwIfAborted();
  const terminal = createTerminal(parent, signal);
  const windowSize = () => `${terminal.cols}x${terminal.rows}`;
  const number = await execute({ path: `${object}/exec/new`, line: `${LOGIN_SHELL} tty=${windowSize()}` });
  const session = `${object}/exec/${parseInt(number)}`;
  /** This fails only if the session has ended, which its output reports. @param {string} line */
  const control = (line) => execute({ path: `${session}/ctl`, line }).catch(() => {});
  try {
    signal.throwIfAborted();
    await new Promise((resolve, reject) => {
      const socket = openSocket(`${session}/out`, "r", {
        onText: (text) => terminal.write(text),
        onEnd: (error) => (error ? reject(new Error(error)) : resolve(undefined)),
      });
      signal.addEventListener("abort", () => resolve(abandon(socket)));
      terminal.onData(orderedWriter(`${session}/in`, reject));
      terminal.onResize(() => control(`resize ${windowSize()}`));
      terminal.focus();
    });
  } finally {
    await control("close");
  }
}

/**
 * Concurrent requests could overtake each other, so keys collect while one is under way. Nothing follows a failure,
 * because a command with a gap in it is another command.
 * @param {string} path
 * @param {(error: unknown) => void} onError
 * @returns {(text: string) => void}
 */
function orderedWriter(path, onError) {
  let unsent = "";
  let previous = Promise.resolve();
  const flush = async () => {
    const data = new TextEncoder().encode(unsent);
    unsent = "";
    for (let at = 0; at < data.length; at += INPUT_CHUNK_BYTES) {
      await write(path, data.subarray(at, at + INPUT_CHUNK_BYTES));
    }
  };
  return (text) => {
    unsent += text;
    previous = previous.then(flush);
    previous.catch(onError);
  };
}
