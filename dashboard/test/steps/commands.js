// What the forms show: their commands are run, and their help is checked.

import assert from "node:assert/strict";
import { execSync, spawnSync } from "node:child_process";
import { reword } from "../../public/forms/wording.js";
import { createCommand, verbCommand } from "../../public/tree/commands.js";
import { blixard } from "../support.js";

/** The verbs whose commands fail without this attribute. @type {Record<string, Assignment[] | undefined>} */
const NEEDED = {
  revert: [["name", "a"]],
  "remove-snapshot": [["name", "a"]],
  clone: [["name", "a"], ["snapshot", "a"]],
  fork: [["snapshot", "a"]],
};
const NUMBERED = ["jobs", "operations"];
/** @type {Fields} */
const SAMPLES = { bandwidth: "1M", grace: "1s", unsaved: "empty", volumes: "delete" };

/** Each verb's command gets as far as looking for its object. */
export async function everyVerbHasItsCommand() {
  /** @type {Schema} */
  const { verbs } = JSON.parse(blixard("cat", "schema"));
  const failures = [];
  for (const [kind, all] of Object.entries(verbs)) {
    for (const { name: verb, fields } of all) {
      /** @type {Assignment[]} */
      const each = fields.map(({ name, form }) => [name, form === "yes|no" ? "yes" : SAMPLES[name] ?? "a"]);
      // These pass their many attributes on as they are.
      const given = verb === "set" || verb === "fork" ? each.slice(0, 1) : each;
      for (const one of given.length > 0 ? given.map((assignment) => [assignment]) : [[]]) {
        const assignments = Object.entries(Object.fromEntries([...NEEDED[verb] ?? [], ...one]));
        const { shell } = verbCommand(`${kind}/${NUMBERED.includes(kind) ? 999 : "absent"}`, verb, assignments);
        const { stderr } = spawnSync("sh", ["-c", shell], { encoding: "utf8", stdio: ["ignore", "pipe", "pipe"] });
        if (!/not found|does not exist|No such file/.test(stderr)) failures.push(`${shell}: ${stderr}`);
      }
    }
  }
  assert.deepEqual(failures, []);
}

/** A new help text with an attribute's syntax needs other words in forms/wording.js. */
export async function helpHasNoAttributeSyntax() {
  const { fields, verbs } = reword(JSON.parse(blixard("cat", "schema")));
  const allVerbs = Object.values(verbs).flat();
  const allFields = [...Object.values(fields).flat(), ...allVerbs.flatMap((verb) => verb.fields)];
  const texts = [...allVerbs.map(({ help }) => help), ...allFields.flatMap((one) => [one.help, one.default ?? ""])];
  // After a comma, it is a part of the value that the user types.
  assert.deepEqual([...new Set(texts.filter((text) => /(^|[ (])[a-z][a-z\d-]*=/.test(text)))], []);
}

export async function creationsRunInAShell() {
  /** @type {[string, Fields][]} */
  const objects = [
    ["vms", { image: "tiny" }],
    ["volumes", { size: "1M" }],
    ["users", { role: "viewer" }],
    ["ipam", { network: "10.97.0.0/24" }],
    ["secrets", {}],
    ["backups", { dir: "/var/empty/shown" }],
  ];
  for (const [kind, attributes] of objects) {
    const { shell } = createCommand(kind, Object.entries({ name: "shown", ...attributes }));
    execSync(shell, { input: "a", stdio: "pipe" });
    assert.match(blixard("cat", `${kind}/shown/status`), /^name shown$/m);
    execSync(verbCommand(`${kind}/shown`, "delete").shell, { stdio: "pipe" });
  }
}
