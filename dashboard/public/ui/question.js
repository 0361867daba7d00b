// The question before a write that takes something away. It opens above a form, which keeps its values.

import { Store, useStore } from "../live/store.js";
import { useLayoutEffect, useRef } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { el } from "./element.js";

const TITLE = "Before you go on";

/** @typedef {{losses: string[], answer: (isYes: boolean) => void}} Question */

const questions = new Store(/** @type {Question[]} */ ([]));

/** Resolves to whether the user agrees. @param {string[]} losses @returns {Promise<boolean>} */
export const ask = (losses) => new Promise((answer) => questions.set([...questions.value, { losses, answer }]));

export function Questions() {
  const [first] = useStore(questions);
  return first ? h(QuestionDialog, { key: first, question: first }) : null;
}

/** @param {{question: Question}} props */
function QuestionDialog({ question }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  // Escape closes it without a return value, which means no.
  const onClose = () => {
    question.answer(dialog.current?.returnValue === "yes");
    questions.set(questions.value.filter((other) => other !== question));
  };
  /** @param {string} value */
  const closeWith = (value) => ({ type: "button", onClick: () => dialog.current?.close(value) });
  return el("dialog", { ref: dialog, role: "alertdialog", "aria-label": TITLE, onClose },
    el("form",
      el("h2", TITLE),
      el(".stack", question.losses.map((loss) => el("p", loss))),
      el("footer", el(".row",
        el("button.button", closeWith("no"), "Cancel"),
        el("button.button.danger", closeWith("yes"), "Go on"),
      )),
    ),
  );
}
