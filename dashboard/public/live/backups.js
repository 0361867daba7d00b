// The backups in the directories of all plans.

import { messageOf } from "../tree/client.js";
import { parseBackupName } from "../tree/parse.js";
import { readEach, readTable } from "./cluster.js";
import { Resource } from "./resource.js";

/** A directory that cannot be read must not hide the others. @param {string} plan */
async function readPlan(plan) {
  try {
    const listed = await readTable(`backups/${plan}/list`);
    const originals = new Map((await readTable(`backups/${plan}/originals`)).map(({ backup, path }) => [backup, path]));
    /** @type {Fields[]} */
    const rows = listed.map((row) => ({
      ...row,
      ...parseBackupName(row.backup),
      plan,
      id: `${plan}/${row.backup}`,
      original: originals.get(row.backup) ?? "",
    }));
    return { plan, rows };
  } catch (error) {
    return { plan, rows: [], error: messageOf(error) };
  }
}

export const planNames = async () => (await readTable("backups/list")).map(({ name }) => name);

export const backupsByPlan = new Resource(async () => readEach(await planNames(), readPlan), {
  // The path of a volume can pass to another.
  subjects: ["backups", "volumes"],
});
