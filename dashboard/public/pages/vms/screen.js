// A VM's display. noVNC is loaded when it is first shown.

import { isConnected } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { messageOf, socketUrl } from "../../tree/client.js";
import { el } from "../../ui/element.js";
import { card, emptyState, notice } from "../../ui/layout.js";
import { ShellLine } from "../../ui/shell-line.js";
import { useEffect, useRef, useState } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";

/** @param {VmProps} props */
export function Screen({ object, vm }) {
  const container = useRef(/** @type {HTMLElement | null} */ (null));
  const [{ viewer, error }, setSession] = useState(/** @type {{viewer?: VncViewer, error?: string}} */ ({}));
  const [attempt, setAttempt] = useState(0);
  const hasConnection = useStore(isConnected);
  const isLive = ["running", "paused", "stopping"].includes(vm.state);

  useEffect(() => {
    const parent = container.current;
    if (!parent || !hasConnection) return undefined;
    const controller = new AbortController();
    setSession({});
    runViewer(parent, object, controller.signal, (connected) => setSession({ viewer: connected }))
      .catch((failure) => controller.signal.aborted || setSession({ error: messageOf(failure) }));
    return () => controller.abort();
  }, [isLive, vm.display, vm.generation, vm.node, hasConnection, attempt]);

  if (!vm.display) return el(".card", emptyState("vms", "No display", "Add one under Hardware, and restart the VM."));
  if (!isLive) return el(".card", emptyState("vms", "No screen yet", "Start the VM to see it."));

  /** @param {string} label @param {() => unknown} action */
  const button = (label, action) =>
    el("button.button", { disabled: !viewer, onClick: () => [action(), viewer?.focus()] }, label);
  return [
    card("Screen",
      [notice(error), el(".console.screen", el("div", { ref: container, onKeyDownCapture: releaseFocus }))],
      el(".row",
        el("span.muted", "Ctrl+] moves the focus out"),
        error && el("button.button", { onClick: () => setAttempt(attempt + 1) }, "Reconnect"),
        button("Ctrl-Alt-Del", () => viewer?.sendCtrlAltDel()),
        button("Full screen", () => container.current?.requestFullscreen()),
      ),
    ),
    h(ShellLine, { line: `blixard console ${vm.id} --vnc` }),
  ];
}

/** The guest gets Tab, so keyboard users need another way out. @param {KeyboardEvent} event */
function releaseFocus(event) {
  if (!event.ctrlKey || event.key !== "]") return;
  event.stopPropagation();
  // Otherwise Ctrl would stay down in the guest.
  event.target?.dispatchEvent(new KeyboardEvent("keyup", { key: "Control", code: "ControlLeft" }));
  document.querySelector("main")?.focus();
}

/**
 * Shows the display until `signal` aborts. Rejects when the connection ends.
 * @param {HTMLElement} parent
 * @param {string} object
 * @param {AbortSignal} signal
 * @param {(viewer: VncViewer) => void} onConnect
 */
async function runViewer(parent, object, signal, onConnect) {
  const { default: RFB } = await import("../../vendor/novnc.js");
  signal.throwIfAborted();
  const socket = new WebSocket(socketUrl(`${object}/vnc`, "rw"));
  signal.addEventListener("abort", () => socket.close());
  const viewer = Object.assign(new RFB(parent, socket), { scaleViewport: true, background: "none" });
  viewer.addEventListener("connect", () => onConnect(viewer));
  await new Promise((_, reject) => {
    socket.addEventListener("message", ({ data }) => typeof data === "string" && reject(new Error(data.trim())));
    viewer.addEventListener("disconnect", () => reject(new Error("the display was closed")));
  });
}
