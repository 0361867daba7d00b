// The open dialog and the announcements. The frame shows them, so they outlast the row or button that began them.

import { Store, useStore } from "../live/store.js";
import { h } from "../vendor/preact.js";
import { el } from "./element.js";
import { icon } from "./icons.js";
import { Questions } from "./question.js";
import { Reason } from "./reason.js";

const ANNOUNCEMENT_MS = 8000;
/** More would cover the page. */
const SHOWN_MAX = 3;

/** @typedef {{title: string, details: string[], isFailure: boolean}} Announcement */

const dialog = new Store(/** @type {Child} */ (null));
const announcements = new Store(/** @type {Announcement[]} */ ([]));

/** @template {{}} P @param {import("preact").FunctionComponent<P>} component @param {P} props */
export function openDialog(component, props) {
  // The key keeps one dialog's values out of the next.
  dialog.set(h(component, { ...props, key: Symbol() }));
}

export const closeDialog = () => dialog.set(null);

/** One with details stays until it is dismissed. @param {string} title @param {string[]} details */
export function announce(title, details = [], isFailure = false) {
  const added = { title, details, isFailure };
  announcements.set([...announcements.value, added]);
  if (details.length === 0) setTimeout(() => dismiss(added), ANNOUNCEMENT_MS);
}

/** @param {string} title @param {Reply} reply */
export const announceReply = (title, { isDone, warnings }) =>
  announce(`${title} – ${isDone ? "done" : "accepted"}`, warnings);

/** @param {string[]} warnings */
export function announceWarnings(warnings) {
  if (warnings.length > 0) announce("Warning", warnings);
}

/** @param {Announcement} shown */
const dismiss = (shown) => announcements.set(announcements.value.filter((other) => other !== shown));

export function Overlays() {
  return [
    useStore(dialog),
    h(Questions, {}),
    el(".announcement", { role: "status" }, useStore(announcements).slice(-SHOWN_MAX).map((shown) =>
      el(shown.isFailure ? ".card.failure" : ".card",
        el("div", el("strong", shown.title), shown.details.map((line, index) =>
          el("p.muted", shown.isFailure && index === 0 ? h(Reason, { message: line }) : line))),
        el("button.icon-button", { title: "Dismiss", onClick: () => dismiss(shown) }, icon("close")),
      ))),
  ];
}
