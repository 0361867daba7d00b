// The open dialog and the announcements. The frame shows them, so they outlast the row or button that began them.

import { Store, useStore } from "../live/store.js";
import { useEffect } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { announcements, dismiss, shownOf, spendReadingTime } from "./announcements.js";
import { el } from "./element.js";
import { shortTime } from "./format.js";
import { icon } from "./icons.js";
import { Questions } from "./question.js";
import { Reason } from "./reason.js";

const TICK_MS = 500;

const dialog = new Store(/** @type {Child} */ (null));

/** @template {{}} P @param {import("preact").FunctionComponent<P>} component @param {P} props */
export function openDialog(component, props) {
  // The key keeps one dialog's values out of the next.
  dialog.set(h(component, { ...props, key: Symbol() }));
}

export const closeDialog = () => dialog.set(null);

export function Overlays() {
  return [useStore(dialog), h(Questions, {}), h(Announcements, {})];
}

function tick() {
  // On a touch screen, what was touched last counts as hovered for ever.
  const isPointedAt = matchMedia("(hover: hover)").matches && document.querySelector(".announcement:hover");
  const isBeingRead = isPointedAt || document.querySelector(".announcement :focus-visible");
  const isOutOfSight = document.hidden || document.querySelector("dialog[open]");
  if (!isBeingRead && !isOutOfSight) spendReadingTime(TICK_MS);
}

function Announcements() {
  const shown = shownOf(useStore(announcements));
  useEffect(() => {
    const timer = shown.length > 0 ? window.setInterval(tick, TICK_MS) : 0;
    return () => clearInterval(timer);
  }, [shown.length > 0]);
  // If they do not fit, the newest is the one in view.
  return el(".announcement", { role: "status" }, shown.map(announcementView).reverse());
}

/** @param {import("./announcements.js").Announcement} shown */
function announcementView(shown) {
  const { title, outcome, details, isFailure, time } = shown;
  return el(isFailure ? ".failure" : "div", { key: shown },
    el("div",
      el("strong", title, outcome && ` – ${outcome}`),
      details.map((line, index) => el("p.muted", isFailure && index === 0 ? h(Reason, { message: line }) : line)),
    ),
    el("time.muted", shortTime(time)),
    el("button.icon-button", { title: "Dismiss", onClick: () => dismiss(shown) }, icon("close")),
  );
}
