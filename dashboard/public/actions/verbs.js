// An object's verbs as buttons. The verbs come from /schema, and only the server decides who may use them.

import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute, messageOf, read } from "../tree/client.js";
import { verbCommand } from "../tree/commands.js";
import { parseAttributes, parseFields } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { capitalised } from "../ui/format.js";
import { icon } from "../ui/icons.js";
import { notice } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { FORMS } from "./create.js";
import { CommandDialog } from "./dialog.js";

/** These interrupt nothing, so they need no confirmation. */
const IMMEDIATE = ["start", "resume", "go", "undrain", "uncordon"];
const DESTRUCTIVE = ["kill", "delete", "revert", "remove-snapshot", "cancel", "purge", "leave", "remove", "forget"];
/** Conditions and idempotency keys are for scripts. */
const HIDDEN_ATTRIBUTES = ["version", "id", "origin"];
/** @type {Fields} */
const LABELS = {
  set: "Edit",
  address: "Change address",
  "migrate-cancel": "Cancel migration",
  "remove-snapshot": "Remove snapshot",
};

/** @param {Verb} verb */
const isDestructive = ({ name }) => DESTRUCTIVE.includes(name);

/** @param {Verb} verb */
const labelOf = ({ name }) => LABELS[name] ?? capitalised(name);

/**
 * @typedef {object} VerbsProps
 * @property {keyof Schema["verbs"]} kind
 * @property {string} object its path
 * @property {string} name for the titles of dialogs
 * @property {string[]} featured the verbs that get a button
 * @property {boolean} [hasMenu] whether a menu offers the other verbs
 * @property {Record<string, Fields>} [initial] suggested values, by verb
 */

/** @param {VerbsProps} props */
export function Verbs({ kind, object, name, featured, hasMenu, initial }) {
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

  const verbs = tables.verbs[kind];
  return el(".verbs",
    el(".row",
      featured.flatMap((wanted) => verbs.filter((verb) => verb.name === wanted)).map(button),
      hasMenu && menu(verbs.filter((verb) => !featured.includes(verb.name)), choose),
    ),
    outcome.shell && h(ShellLine, { line: outcome.shell }),
    notice(outcome.error),
    open && h(CommandDialog, {
      title: `${labelOf(open.verb)}: ${name}`,
      intro: el("p.muted", `${capitalised(open.verb.help)}.`),
      submitLabel: open.current ? "Save" : labelOf(open.verb),
      isDestructive: isDestructive(open.verb),
      attributes: attributesOf(open.verb, open.current && tables.new[kind]),
      featured: open.current && kind === "vms" ? FORMS.vms.featured : undefined,
      initial: initial?.[open.verb.name],
      current: open.current,
      toCommand: (assignments) => verbCommand(object, open.verb.name, assignments),
      submit: async (command) => void (await execute(command)),
      onClose: () => setOpen(undefined),
    }),
  );
}

/**
 * The values that `set` can change. A queue has no `spec`.
 * @param {string} kind
 * @param {string} object
 */
async function readSettings(kind, object) {
  const status = parseFields(await read(`${object}/status`));
  if (kind === "queues") return status;
  // The spec of an older VM lacks `hardware`.
  return { name: status.name, hardware: status.hardware, ...parseAttributes(await read(`${object}/spec`)) };
}

/**
 * @param {Verb} verb
 * @param {Attribute[]} described
 * @returns {Attribute[]}
 */
function attributesOf(verb, described = []) {
  return verb.attributes.filter((name) => !HIDDEN_ATTRIBUTES.includes(name)).map((name) =>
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
  return el("details.menu", { onKeyDown: (event) => event.key === "Escape" && close(event) },
    el("summary.button", "More", icon("more")),
    el("div", { onClickCapture: close }, ordered.map((verb) =>
      el(isDestructive(verb) ? "button.bad" : "button",
        { title: capitalised(verb.help), onClick: () => choose(verb) }, labelOf(verb)))),
  );
}
