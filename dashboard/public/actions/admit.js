// Lets a user log in, or a host join. Each gets a text that works once.

import { FormDialog } from "../forms/dialog.js";
import { commit } from "../tree/call.js";
import { execute } from "../tree/client.js";
import { quoteValue, shellLine } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { closeDialog, openDialog } from "../ui/overlays.js";
import { ShellLine } from "../ui/shell-line.js";
import { useLayoutEffect, useRef } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

/** @type {Field[]} */
const INVITATION_FIELDS = [
  {
    name: "role",
    control: "choice",
    keywords: ["voter", "learner", "worker"],
    default: "voter",
    help: "a voter keeps the log and votes, a learner only keeps it, and a worker follows it; three voters are usual",
  },
  { name: "expires", control: "line", default: "1h", help: "how long the invitation is valid, at most 168h" },
];

/** @param {string} user */
export function openLoginForm(user) {
  const advice = `Send this link to ${user}. It works once, within five minutes, in another browser than yours.`;
  openIssuingForm({
    title: `Login link: ${user}`,
    intro: el("p.muted",
      "That login ends when yours does. For lasting access, set up single sign-on, or run 'blixard token issue'."),
    submitLabel: "Create link",
  }, advice, () => ({
    shell: shellLine(["dashboard", "--user", user]),
    issue: async () => {
      const url = new URL((await execute({ path: "login", line: `issue user=${quoteValue(user)}` })).trim());
      // The node does not know the address by which browsers reach it.
      return new URL(url.pathname + url.search + url.hash, location.origin).href;
    },
  }));
}

export function openInvitationForm() {
  const advice = "Install Blixard on the new host. Run this there, with its own address for HOST, and start its node.";
  openIssuingForm({ title: "Add node", submitLabel: "Invite", fields: INVITATION_FIELDS }, advice, (assignments) => ({
    shell: shellLine(["cluster", "invite", ...assignments.flatMap(([name, value]) => [`--${name}`, value])]),
    issue: async () => {
      const { role = "voter", expires = "1h" } = Object.fromEntries(assignments);
      const token = await commit({ path: "nodes/new", line: `role=${role} expires=${quoteValue(expires)}` });
      return shellLine(["cluster", "join", token.trim(), "--advertise", "HOST"]);
    },
  }));
}

/**
 * @param {Omit<import("../forms/dialog.js").FormProps, "toSteps">} form
 * @param {string} advice
 * @param {(assignments: Assignment[]) => {shell: string, issue: () => Promise<string>}} toRequest
 */
function openIssuingForm(form, advice, toRequest) {
  let text = "";
  openDialog(FormDialog, {
    ...form,
    toSteps: (assignments) => {
      const { shell, issue } = toRequest(assignments);
      return [{ shell, run: async () => (text = await issue()) }];
    },
    onDone: () => openDialog(Issued, { title: form.title, advice, text }),
  });
}

/** @param {{title: string, advice: string, text: string}} props */
function Issued({ title, advice, text }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => dialog.current?.showModal(), []);
  return el("dialog", { ref: dialog, "aria-label": title, onClose: closeDialog },
    el("form", { method: "dialog" },
      el("h2", title),
      el(".stack", el("p", advice)),
      el("footer", h(ShellLine, { line: text }), el(".row", el("button.button.primary", "Done"))),
    ),
  );
}
