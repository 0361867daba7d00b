// Shows what the verb `recover` of a lost node would do.

import { read } from "../tree/client.js";
import { parseRecords } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { notice } from "../ui/layout.js";
import { table } from "../ui/table.js";

/** @type {Column[]} */
const COLUMNS = [
  { key: "name", title: "VM" },
  { key: "state", title: "Recovery" },
  { key: "age", title: "Age of its backup" },
  { key: "needs", title: "Needs" },
];

/** @param {string} object @returns {Promise<Child>} */
export async function describeRecovery(object) {
  const records = parseRecords(await read(`${object}/recovery`)).filter(({ vm }) => vm);
  if (records.length === 0) return el("p", "It strands no VM.");
  /** @type {Fields[]} */
  const rows = records.map((record) => ({
    ...record,
    name: record.name ?? record.vm,
    age: record["backup-age"] ?? (record["from-backup"] === "yes" ? "it has none" : "it needs none"),
  }));
  return [
    table(COLUMNS, rows),
    rows.map(({ name, choice, obstacle, warning }) =>
      [choice, obstacle, warning].map((text) => notice(text && `${name}: ${text}`, "warn"))),
    notice("Writes since those backups stay on the node, in volumes that can be read if it returns.", "warn"),
  ];
}
