// Has a plan's node save or restore something, and follows that request.

import { backupsByPlan, planRequests, readRequests } from "../live/backups.js";
import { PROGRESS_INTERVAL_MS } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { execute, messageOf } from "../tree/client.js";
import { capitalised } from "../ui/format.js";
import { transferProgress } from "../ui/gauges.js";

/** @import { Store } from "../live/store.js" */
/** @typedef {{result?: string, notes: string[]}} PlanReply */

/**
 * @param {string} plan
 * @param {Write} command
 * @param {Store<Fields>} progress gets the request's record while it runs
 * @returns {Promise<PlanReply>}
 */
export async function requestInBackground(plan, { path, line }, progress) {
  const id = (await execute({ path, line: `${line} background=yes` })).trim();
  const ended = await follow(plan, id, progress);
  if (ended.state !== "done") throw new Error(ended.error);
  return { result: ended.result, notes: ended.note?.split("\n") ?? [] };
}

/**
 * Progress causes no events, so this polls.
 * @param {string} plan
 * @param {string} id
 * @param {Store<Fields>} progress
 */
async function follow(plan, id, progress) {
  planRequests.reload();
  try {
    for (;;) {
      const record = (await readRequests(plan)).find(({ request }) => request === id);
      if (!record) throw new Error("the plan no longer has the request");
      if (record.state !== "running") return record;
      progress.set(record);
      await new Promise((resolve) => setTimeout(resolve, PROGRESS_INTERVAL_MS));
    }
  } catch (error) {
    throw new Error(`the outcome is unknown: ${messageOf(error)}; see the Backups page later`);
  } finally {
    progress.set({});
    backupsByPlan.reload();
  }
}

/** @param {Fields} record */
export const requestProgress = (record, advice = "") => transferProgress(
  `${capitalised(record.phase ?? "working")}${advice}`, Number(record["done-bytes"]), Number(record["total-bytes"]));

/** @param {{progress: Store<Fields>}} props */
export function FormProgress({ progress }) {
  const record = useStore(progress);
  return requestProgress(record, record.request && ". It goes on if you close this tab.");
}
