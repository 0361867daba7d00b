// A root shell in the guest, through its agent. It needs no network and no password.

import { messageOf } from "../../tree/client.js";
import { shellLine, vmWord } from "../../tree/commands.js";
import { el } from "../../ui/element.js";
import { button, card, emptyState, link, notice } from "../../ui/layout.js";
import { ShellLine } from "../../ui/shell-line.js";
import { useEffect, useRef, useState } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";

/** @param {VmProps} props */
export function Shell({ object, vm }) {
  const [attempt, setAttempt] = useState(0);
  // Opening a session wakes a VM that sleeps.
  if (vm.guest === "ready" || vm.state === "asleep") {
    return [
      h(Session, { key: attempt, object, onRestart: () => setAttempt(attempt + 1) }),
      h(ShellLine, { line: shellLine(["exec", vmWord(vm)]) }),
    ];
  }
  if (!vm.guest) return el(".card", emptyState("console", "No shell yet", "Start the VM to use it."));
  return el(".card", emptyState("console", "Waiting for the guest", "The shell opens when the guest's agent answers.",
    link(`${object}/console`, "Watch the console")));
}

/** @param {{object: string, onRestart: () => void}} props */
function Session({ object, onRestart }) {
  const container = useRef(/** @type {HTMLElement | null} */ (null));
  const [end, setEnd] = useState(/** @type {{error?: string} | undefined} */ (undefined));
  useEffect(() => {
    const parent = container.current;
    const controller = new AbortController();
    import("./shell-session.js")
      .then(({ runShell }) => parent && runShell(parent, object, controller.signal))
      .then(() => setEnd({}), (failure) => setEnd({ error: messageOf(failure) }));
    return () => controller.abort();
  }, []);
  return card("Shell",
    [notice(end?.error), el(".console", el("div", { ref: container }))],
    end
      ? el(".row", el("span.muted", "The shell has ended"), button("console", "New shell", onRestart))
      : el("span.muted", "It ends when you leave this tab. Ctrl+] moves the focus out"),
  );
}
