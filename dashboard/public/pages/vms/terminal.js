// Connects xterm.js to a VM's `log` and `console`.

import { abandon, openSocket, read } from "../../tree/client.js";
import { withoutOverlap } from "../../ui/format.js";
import { themeValue } from "../../ui/theme.js";
import { FitAddon } from "../../vendor/xterm-fit.js";
import { Terminal } from "../../vendor/xterm.js";

const REPLAY_CHARS_MAX = 64 * 1024;
/** A paste is sent in pieces, because each write has a deadline and a serial port is slow. */
const INPUT_CHUNK_BYTES = 1024;

/**
 * Shows the past output, and the console if the VM is live, until `signal` aborts. Rejects if the console closes.
 * @param {HTMLElement} parent
 * @param {string} object
 * @param {boolean} isLive
 * @param {AbortSignal} signal
 */
export async function runTerminal(parent, object, isLive, signal) {
  signal.throwIfAborted();
  const terminal = createTerminal(parent, signal);
  if (isLive) await attach(terminal, object, signal);
  else terminal.write(await readLog(object, signal));
}

/** @param {string} object @param {AbortSignal} signal */
async function readLog(object, signal) {
  const log = await read(`${object}/log`);
  signal.throwIfAborted();
  return log.slice(-REPLAY_CHARS_MAX);
}

/** @param {HTMLElement} parent @param {AbortSignal} signal */
export function createTerminal(parent, signal) {
  const terminal = new Terminal({
    fontFamily: themeValue("mono"),
    fontSize: 13,
    lineHeight: 1.2,
    scrollback: 5000,
    theme: { background: themeValue("screen"), foreground: themeValue("screen-text") },
    // A guest must not be able to offer links.
    linkHandler: { activate: () => {} },
  });
  const fit = new FitAddon();
  const observer = new ResizeObserver(() => fit.fit());
  terminal.loadAddon(fit);
  terminal.open(parent);
  fit.fit();
  observer.observe(parent);
  // The guest gets Tab, so keyboard users need another way out.
  terminal.attachCustomKeyEventHandler(({ ctrlKey, key }) => {
    const isExit = ctrlKey && key === "]";
    if (isExit) parent.closest("main")?.focus();
    return !isExit;
  });
  signal.addEventListener("abort", () => {
    observer.disconnect();
    terminal.dispose();
  });
  return terminal;
}

/**
 * The console is opened before the log is read, so that no output falls between the two.
 * @param {Terminal} terminal
 * @param {string} object
 * @param {AbortSignal} signal
 */
function attach(terminal, object, signal) {
  return new Promise((_, reject) => {
    /** The output that arrives while the log is read. @type {string[] | undefined} */
    let early = [];
    const socket = openSocket(`${object}/console`, "rw", {
      onText: (text) => (early ? early.push(text) : terminal.write(text)),
      onEnd: (error) => reject(new Error(error ?? "the console was closed")),
    });
    socket.onopen = () => readLog(object, signal).then((log) => {
      // Input starts afterwards: the terminal answers the queries in old output, and the guest must not get that.
      terminal.write(log + withoutOverlap(log, early?.join("") ?? ""), () => forwardInput(terminal, socket));
      early = undefined;
    }, (error) => {
      abandon(socket);
      reject(error);
    });
    signal.addEventListener("abort", () => abandon(socket));
  });
}

/** @param {Terminal} terminal @param {WebSocket} socket */
function forwardInput(terminal, socket) {
  terminal.onData((text) => {
    const data = new TextEncoder().encode(text);
    for (let at = 0; at < data.length && socket.readyState === WebSocket.OPEN; at += INPUT_CHUNK_BYTES) {
      socket.send(data.subarray(at, at + INPUT_CHUNK_BYTES));
    }
  });
  terminal.focus();
}
