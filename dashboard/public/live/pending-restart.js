// Withdraws the warning that a VM needs a restart, once it needs none.

import { read } from "../tree/client.js";
import { parseFields } from "../tree/parse.js";
import { announcements, dismiss } from "../ui/announcements.js";
import { Resource } from "./resource.js";

/**
 * A reply does not name its warnings. But `set` always warns of a restart while the status has `next-start`, so a
 * single warning is that one.
 * @param {string} vm such as `vms/3`
 * @param {import("../ui/announcements.js").Announcement} outcome of a `set`
 */
export function dismissAfterRestart(vm, outcome) {
  if (outcome.details.length !== 1) return;
  let wasPending = false;
  const status = new Resource(() => read(`${vm}/status`).then(parseFields), { subjects: [vm] });
  const stopWatching = status.subscribe(({ data, isGone }) => {
    if (data?.["next-start"]) wasPending = true;
    else if (isGone || (data && wasPending)) dismiss(outcome);
    else if (data) stopWatching();
  });
  const unsubscribe = announcements.subscribe((all) => {
    if (all.includes(outcome)) return;
    stopWatching();
    unsubscribe();
  });
}
