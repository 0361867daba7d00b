// The manual's command for a line that is written to the tree. A test runs each of them.

/**
 * @typedef {object} Spelling
 * @property {string} command the words before the object's name
 * @property {string[]} [operands] the attributes whose values follow that name
 * @property {Fields} [flags] the flag of each other attribute that the command has; without it, they stay attributes
 */

/** A kind's command is its directory in the singular, except for these. @type {Fields} */
const NOUNS = { ipam: "pool", backups: "plan", "jobs/queues": "queue", tofu: "workspace" };

/** The verbs that have a command of their own. @type {Record<string, Spelling | undefined>} */
const SPELLINGS = {
  ...Object.fromEntries(["start", "kill", "restart", "pause", "suspend", "resume", "rollback"].map((verb) =>
    [`vms ${verb}`, { command: verb, flags: {} }])),
  "vms stop": { command: "stop", flags: { grace: "--grace" } },
  "vms delete": { command: "delete", flags: { force: "--force", volumes: "--volumes" } },
  "vms set": { command: "set" },
  "vms update": {
    command: "update",
    flags: {
      image: "--image", rollback: "--rollback", settings: "--settings", protected: "--protected",
      snapshot: "--snapshot",
    },
  },
  "vms snapshot": { command: "snapshot create", operands: ["name"], flags: { memory: "--memory", note: "--note" } },
  "vms revert": { command: "snapshot revert", operands: ["name"], flags: { "with-image": "--with-image" } },
  "vms remove-snapshot": { command: "snapshot delete", operands: ["name"], flags: {} },
  "vms clone": { command: "clone", operands: ["name"], flags: { "with-image": "--with-image" } },
  "vms fork": { command: "fork" },
  "vms migrate": { command: "migrate", flags: { node: "--to", bandwidth: "--bandwidth" } },
  "vms migrate-cancel": { command: "migrate --cancel", flags: {} },
  "nodes remove": { command: "node delete", flags: {} },
  "nodes recover": {
    command: "node recover",
    flags: { vms: "--vm", "host-off": "--host-off", mixed: "--mixed", unsaved: "--unsaved" },
  },
};
/** These flags take no value. */
const SWITCHES = [
  "--force", "--volumes", "--rollback", "--settings", "--protected", "--memory", "--with-image", "--host-off",
  "--mixed",
];

/** @typedef {{operands: string[], assignments: Assignment[]}} Words */

/** @param {string} kind */
const nounOf = (kind) => NOUNS[kind] ?? kind.replace(/s$/, "");

/** Removes the first attribute of this name, and returns its value. @param {Assignment[]} rest @param {string} name */
function take(rest, name) {
  const index = rest.findIndex(([other]) => other === name);
  return index < 0 ? [] : [rest.splice(index, 1)[0][1]];
}

/** @param {string} kind @param {Assignment[]} assignments @returns {Words} */
export function creationWords(kind, assignments) {
  const rest = [...assignments];
  const { name, catalogue, cmd } = Object.fromEntries(rest);
  if (kind === "jobs" && cmd && !cmd.startsWith("-")) {
    return { operands: ["run", ...take(rest, "cmd")], assignments: rest };
  }
  const names = kind === "jobs" ? [] : take(rest, "name");
  if (kind === "images" && name && name === catalogue) {
    return { operands: ["image", "import", ...take(rest, "catalogue")], assignments: rest };
  }
  if (kind === "images" && name) {
    return { operands: ["image", "import", name, ...take(rest, "url")], assignments: rest };
  }
  return { operands: [nounOf(kind), "create", ...names], assignments: rest };
}

/**
 * Nothing if the verb's command lacks one of the attributes.
 * @param {string} kind
 * @param {string} name the object's
 * @param {string} verb
 * @param {Assignment[]} assignments
 * @returns {Words | undefined}
 */
export function verbWords(kind, name, verb, assignments) {
  // `secret set` would also replace the value.
  if (kind === "secrets" && verb === "set") return undefined;
  const rest = [...assignments];
  const { command, operands = [], flags } = SPELLINGS[`${kind} ${verb}`] ?? { command: `${nounOf(kind)} ${verb}` };
  const subject = verb === "clone" || verb === "fork" ? [name, ...take(rest, "snapshot")].join("/") : name;
  const words = [...command.split(" "), subject, ...operands.flatMap((operand) => take(rest, operand))];
  if (!flags) return { operands: words, assignments: rest };
  for (const [attribute, value] of rest) {
    const flag = flags[attribute];
    if (!flag) return undefined;
    if (!SWITCHES.includes(flag)) words.push(flag, value);
    else if (value !== "no" && value !== "keep") words.push(flag);
  }
  return { operands: words, assignments: [] };
}
