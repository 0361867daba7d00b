// An object's verbs as buttons. The verbs, and the states that allow them, come from /schema.

import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { call, commit } from "../tree/call.js";
import { messageOf } from "../tree/client.js";
import { verbCommand } from "../tree/commands.js";
import { announce, announceReply } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { capitalised, vmName } from "../ui/format.js";
import { icon } from "../ui/icons.js";
import { ShellLine } from "../ui/shell-line.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { offerFor } from "./offers.js";
import { isDestructive, openVerbForm } from "./verb-form.js";

/** These interrupt nothing, so they need no confirmation. */
const IMMEDIATE = ["start", "resume", "go", "undrain", "uncordon", "run", "verify", "search"];
/** @type {Fields} */
const LABELS = {
  set: "Edit",
  rollback: "Roll back",
  address: "Change address",
  bind: "Link to a sign-on account",
  unbind: "Unlink the sign-on account",
  "add-nic": "Add card",
  "remove-nic": "Remove",
  "set-nic": "Limit",
  "blank-disk": "Give up the disk",
  "undo-recovery": "Return to the kept disks",
  "migrate-cancel": "Cancel migration",
  "remove-snapshot": "Remove",
};

/** @typedef {Verb & Action & {label: string, needs: Fields}} Offer */

/**
 * @typedef {object} Buttons
 * @property {(string | Action)[]} featured the verbs that get a button
 * @property {Child} [extra] buttons for tasks that are more than one verb
 * @property {boolean} [hasMenu] whether a menu offers the other verbs
 * @property {string[]} [elsewhere] the verbs that the menu leaves to other parts of the page
 */

/** @param {Target & Buttons} props */
export function Verbs({ featured, extra, hasMenu, elsewhere = [], ...target }) {
  const { data: tables } = useStore(schema);
  const [shell, setShell] = useState("");
  if (!tables) return null;

  /** @param {Offer} offer */
  const choose = async (offer) => {
    const title = `${offer.label}: ${target.name}`;
    const isImmediate = IMMEDIATE.includes(offer.verb);
    const command = verbCommand(target.object, offer.verb, Object.entries(offer.needs), target.status.name);
    setShell(isImmediate ? command.shell : "");
    try {
      if (!isImmediate) await openVerbForm(tables, target, offer);
      else if (tables.call[target.kind]) announceReply(title, await call(command));
      else await commit(command).then(() => announce(`${title} – accepted`));
    } catch (error) {
      announce(title, [messageOf(error)], true);
    }
  };

  const verbs = tables.verbs[target.kind].flatMap((verb) => {
    const offer = offerFor(target.kind, verb, target.status);
    return offer ? [{ ...verb, needs: offer.with }] : [];
  });
  const others = verbs.map(({ name }) => name).filter((name) => ![...featured, ...elsewhere].includes(name));
  return el(".verbs",
    el(".row",
      offersOf(featured, verbs).map((offer) => el(offer.verb === "start" ? "button.button.primary" : "button.button",
        { key: offer.label, title: capitalised(offer.help), onClick: () => choose(offer) },
        icon(offer.verb), offer.label)),
      extra,
      hasMenu && menu(offersOf(others, verbs), choose),
    ),
    shell && h(ShellLine, { line: shell }),
  );
}

/**
 * @param {Fields} vm
 * @param {Buttons["featured"]} featured
 * @param {Partial<Buttons>} [more]
 */
export const vmVerbs = (vm, featured, more) =>
  h(Verbs, { kind: "vms", object: `vms/${vm.id}`, name: vmName(vm), status: vm, featured, ...more });

/**
 * The verbs of an object whose directory has its name.
 * @param {Target["kind"]} kind
 * @param {Fields} status
 * @param {Buttons["featured"]} featured
 * @param {Partial<Buttons>} [more]
 */
export const namedVerbs = (kind, status, featured, more) =>
  h(Verbs, { kind, object: `${kind}/${status.name}`, name: status.name, status, featured, ...more });

/** @param {Buttons["featured"]} wanted @param {(Verb & {needs: Fields})[]} verbs @returns {Offer[]} */
function offersOf(wanted, verbs) {
  return wanted.flatMap((entry) => {
    const action = typeof entry === "string" ? { verb: entry } : entry;
    const verb = verbs.find(({ name }) => name === action.verb);
    return verb ? [{ ...verb, label: LABELS[verb.name] ?? capitalised(verb.name), ...action }] : [];
  });
}

/** @param {Offer[]} offers @param {(offer: Offer) => void} choose */
function menu(offers, choose) {
  /** @param {{currentTarget: HTMLElement}} event */
  const close = ({ currentTarget }) => {
    const details = currentTarget.closest("details");
    details?.removeAttribute("open");
    details?.querySelector("summary")?.focus();
  };
  const ordered = [...offers].sort((a, b) => Number(isDestructive(a.verb)) - Number(isDestructive(b.verb)));
  return offers.length > 0 && el("details.menu", { onKeyDown: (event) => event.key === "Escape" && close(event) },
    el("summary.button", "More", icon("more")),
    el("div", { onClickCapture: close }, ordered.map((offer) =>
      el(isDestructive(offer.verb) ? "button.bad" : "button",
        { title: capitalised(offer.help), onClick: () => choose(offer) }, offer.label))),
  );
}
