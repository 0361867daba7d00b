// The backups in the directories of all plans, and the requests that save and restore them.

import { messageOf, read } from "../tree/client.js";
import { parseBackupName, parseRecords } from "../tree/parse.js";
import { PROGRESS_INTERVAL_MS, readEach, readTable, USAGE_INTERVAL_MS } from "./cluster.js";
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

/** @param {string} plan */
export const readRequests = async (plan) => parseRecords(await read(`backups/${plan}/requests`));

/** @param {string} plan @returns {Promise<Fields[]>} */
async function requestsOf(plan) {
  // The list of backups reports a node that is down.
  const records = await readRequests(plan).catch(() => []);
  return records.map((record) => ({ ...record, plan }));
}

/** Newest first. @type {Resource<Fields[]>} */
export const planRequests = new Resource(async () => {
  const all = (await readEach(await planNames(), requestsOf)).flat();
  return all.sort((a, b) => b.started.localeCompare(a.started));
}, {
  subjects: ["backups"],
  get everyMs() {
    return planRequests.value.data?.some(({ state }) => state === "running") ? PROGRESS_INTERVAL_MS : USAGE_INTERVAL_MS;
  },
});
