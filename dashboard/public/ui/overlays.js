// The open dialog and the latest announcement. The frame shows them, so they outlast the row or button that began them.

import { Store, useStore } from "../live/store.js";
import { useEffect } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { el } from "./element.js";
import { icon } from "./icons.js";

const ANNOUNCEMENT_MS = 8000;

const dialog = new Store(/** @type {Child} */ (null));
const announcement = new Store(/** @type {{title: string, details: string[]} | undefined} */ (undefined));

/** @template {{}} P @param {import("preact").FunctionComponent<P>} component @param {P} props */
export function openDialog(component, props) {
  // The key keeps one dialog's values out of the next.
  dialog.set(h(component, { ...props, key: Symbol() }));
}

export const closeDialog = () => dialog.set(null);

/** One with details stays until it is dismissed. @param {string} title @param {string[]} details */
export const announce = (title, details = []) => announcement.set({ title, details });

const dismiss = () => announcement.set(undefined);

export function Overlays() {
  const shown = useStore(announcement);
  useEffect(() => {
    if (shown?.details.length !== 0) return undefined;
    const timer = setTimeout(dismiss, ANNOUNCEMENT_MS);
    return () => clearTimeout(timer);
  }, [shown]);
  return [
    useStore(dialog),
    el(".announcement", { role: "status" }, shown && el(".card",
      el("div", el("strong", shown.title), shown.details.map((line) => el("p.muted", line))),
      el("button.icon-button", { title: "Dismiss", onClick: dismiss }, icon("close")),
    )),
  ];
}
