// An object's verbs as buttons. The verbs come from /schema.

import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute, messageOf, read } from "../tree/client.js";
import { verbCommand } from "../tree/commands.js";
import { parseAttributes, parseFields } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { capitalised } from "../ui/format.js";
import { icon } from "../ui/icons.js";
import { navigate, notice } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { FORMS } from "./create.js";
import { CommandDialog } from "./dialog.js";
import { isAdmin, isOffered } from "./offers.js";

/** These interrupt nothing, so they need no confirmation. */
const IMMEDIATE = ["start", "resume", "go", "undrain", "uncordon", "run", "verify"];
const DESTRUCTIVE = ["kill", "delete", "revert", "remove-snapshot", "cancel", "purge", "leave", "remove", "forget"];
/** Conditions and idempotency keys are for scripts. */
const HIDDEN_ATTRIBUTES = ["version", "id", "origin"];
/** @type {Fields} */
const LABELS = {
  set: "Edit",
  address: "Change address",
  "add-nic": "Add NIC",
  "remove-nic": "Remove NIC",
  "set-nic": "Limit NIC",
  move: "Move disk",
  eject: "Eject CD-ROM",
  insert: "Insert CD-ROM",
  "migrate-cancel": "Cancel migration",
  "remove-snapshot": "Remove snapshot",
};

/** @type {Fields} */
export const VM_WARNINGS = {
  revert: "Everything written since the snapshot is lost, and a running guest is killed. Take a snapshot to keep it.",
  delete: "The disk and all snapshots are deleted too; attached volumes stay. This cannot be undone.",
  "blank-disk": "The cluster stops looking for the disk, and the guest starts afresh.",
};
/** The values that clear the attributes for which /schema has none. @type {Fields} */
const RESETS = Object.fromEntries([
  ...["labels", "within", "users", "bridge", "nameservers"].map((name) => [name, ""]),
  ..."tag vms volumes every verify-every offsite password credentials".split(" ").map((name) => [name, ""]),
  ...["iops", "bandwidth", "keep-last", "keep-daily", "keep-weekly", "keep-monthly"].map((name) => [name, "0"]),
  ...["per-second", "allow-isolation"].map((name) => [name, "none"]),
  ..."running per-user vms cpus memory disk images queued-jobs".split(" ").map((name) => [`${name}-max`, "none"]),
]);
/** After these, the object's own page has nothing to show. */
const FINAL = ["delete", "remove", "forget"];

/** @param {Verb} verb */
const isDestructive = ({ name }) => DESTRUCTIVE.includes(name);

/** @param {Verb} verb */
const labelOf = ({ name }) => LABELS[name] ?? capitalised(name);

/**
 * @typedef {object} VerbsProps
 * @property {keyof Schema["verbs"]} kind
 * @property {string} object its path
 * @property {string} name for the titles of dialogs
 * @property {Fields} status
 * @property {string[]} featured the verbs that get a button
 * @property {boolean} [hasMenu] whether a menu offers the other verbs
 * @property {Record<string, Fields>} [initial] suggested values, by verb
 */

/** @param {VerbsProps} props */
export function Verbs({ kind, object, name, status, featured, hasMenu, initial }) {
  const { data: tables } = useStore(schema);
  const [open, setOpen] = useState(/** @type {{verb: Verb, current?: Fields} | undefined} */ (undefined));
  const [outcome, setOutcome] = useState(/** @type {{shell?: string, error?: string}} */ ({}));
  if (!tables) return null;

  /** @param {Verb} verb */
  const choose = async (verb) => {
    const command = IMMEDIATE.includes(verb.name) ? verbCommand(object, verb.name) : undefined;
    setOutcome({ shell: command?.shell });
    try {
      if (command) await execute(command);
      else setOpen({ verb, current: verb.name === "set" ? await readSettings(kind, object) : undefined });
    } catch (error) {
      setOutcome({ shell: command?.shell, error: messageOf(error) });
    }
  };
  /** @param {Verb} verb */
  const button = (verb) => el(verb.name === "start" ? "button.button.primary" : "button.button",
    { key: verb.name, title: capitalised(verb.help), onClick: () => choose(verb) }, icon(verb.name), labelOf(verb));

  const verbs = tables.verbs[kind].filter((verb) => isOffered(kind, verb.name, status));
  return el(".verbs",
    el(".row",
      featured.flatMap((wanted) => verbs.filter((verb) => verb.name === wanted)).map(button),
      hasMenu && menu(verbs.filter((verb) => !featured.includes(verb.name)), choose),
    ),
    outcome.shell && h(ShellLine, { line: outcome.shell }),
    notice(outcome.error),
    open && h(CommandDialog, {
      title: `${labelOf(open.verb)}: ${name}`,
      intro: [
        el("p.muted", `${capitalised(open.verb.help)}.`),
        kind === "vms" && notice(VM_WARNINGS[open.verb.name], "warn"),
      ],
      submitLabel: open.current ? "Save" : labelOf(open.verb),
      isDestructive: isDestructive(open.verb),
      attributes: attributesOf(open.verb, open.current && tables.new[kind]),
      featured: open.current && kind === "vms" ? FORMS.vms.featured : undefined,
      initial: initial?.[open.verb.name],
      current: open.current,
      resets: tables.reset[kind] ?? RESETS,
      toCommand: (assignments) => verbCommand(object, open.verb.name, assignments),
      submit: async (command) => {
        await execute(command);
        if (FINAL.includes(open.verb.name) && `${location.hash}/`.startsWith(`#/${object}/`)) navigate(kind);
      },
      onClose: () => setOpen(undefined),
    }),
  );
}

/**
 * The values that `set` can change. Only VMs and nodes have a `spec`.
 * @param {string} kind
 * @param {string} object
 */
async function readSettings(kind, object) {
  const status = parseFields(await read(`${object}/status`));
  if (kind !== "vms" && kind !== "nodes") return status;
  // The spec of an older VM lacks `hardware`.
  const { name, owner, hardware } = status;
  return { name, owner, hardware, ...parseAttributes(await read(`${object}/spec`)) };
}

/**
 * @param {Verb} verb
 * @param {Attribute[]} described
 * @returns {Attribute[]}
 */
function attributesOf(verb, described = []) {
  const hidden = isAdmin() ? HIDDEN_ATTRIBUTES : [...HIDDEN_ATTRIBUTES, "owner"];
  return verb.attributes.filter((name) => !hidden.includes(name)).map((name) =>
    described.find((attribute) => attribute.name === name) ?? { name, form: "", help: "" });
}

/** @param {Verb[]} verbs @param {(verb: Verb) => void} choose */
function menu(verbs, choose) {
  /** @param {{currentTarget: HTMLElement}} event */
  const close = ({ currentTarget }) => {
    const details = currentTarget.closest("details");
    details?.removeAttribute("open");
    details?.querySelector("summary")?.focus();
  };
  const ordered = [...verbs.filter((verb) => !isDestructive(verb)), ...verbs.filter(isDestructive)];
  return verbs.length > 0 && el("details.menu", { onKeyDown: (event) => event.key === "Escape" && close(event) },
    el("summary.button", "More", icon("more")),
    el("div", { onClickCapture: close }, ordered.map((verb) =>
      el(isDestructive(verb) ? "button.bad" : "button",
        { title: capitalised(verb.help), onClick: () => choose(verb) }, labelOf(verb)))),
  );
}
