// When the newest jobs waited and ran.

import { useFile } from "../../live/resource.js";
import { el } from "../../ui/element.js";
import { duration, shortTime } from "../../ui/format.js";
import { share } from "../../ui/gauges.js";
import { card } from "../../ui/layout.js";
import { jobTone } from "../../ui/states.js";
import { useEffect, useState } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";

const JOBS_SHOWN = 14;
const TICK_MS = 1000;
const UNFINISHED_STATES = ["pending", "ready", "assigned", "running"];

/**
 * The part of a job's `json` that is used here.
 * @typedef {{state: string, created: string, changed: string, exit: {started: string, ended: string} | null}} Job
 */

/** @param {{state?: string}} job */
export const isUnfinished = ({ state = "" }) => UNFINISHED_STATES.includes(state);

/** @param {{rows: Fields[]}} props */
export function Timeline({ rows }) {
  const newest = rows.slice(-JOBS_SHOWN);
  const [latest, setLatest] = useState(0);
  /** @param {number} time */
  const extendTo = (time) => setLatest((old) => Math.max(old, time));
  // A scheduled job may be pending for days, which would squeeze all others into a corner.
  const isGrowing = newest.some((job) => isUnfinished(job) && job.state !== "pending");
  useEffect(() => {
    if (!isGrowing) return undefined;
    extendTo(Date.now());
    const timer = setInterval(() => extendTo(Date.now()), TICK_MS);
    return () => clearInterval(timer);
  }, [isGrowing]);

  const start = Date.parse(newest[0].created);
  const end = Math.max(latest, start + TICK_MS);
  const legend = Object.entries({ queued: "waiting", busy: "running", good: "succeeded", bad: "failed" });
  return card("Timeline",
    el(".timeline",
      newest.map((row) => h(Lane, { key: row.id, row, start, end, extendTo })).reverse(),
      el("small.spread.muted", el("span", shortTime(start)), el("span", shortTime(end))),
    ),
    el(".legend", legend.map(([tone, label]) => el("span", el(`i.${tone}`), label))),
  );
}

/** @param {{row: Fields, start: number, end: number, extendTo: (time: number) => void}} props */
function Lane({ row, start, end, extendTo }) {
  /** @type {Loaded<Job>} */
  const { data: job } = useFile(`jobs/${row.id}`, "json", JSON.parse);
  useEffect(() => job && extendTo(Date.parse(job.changed)), [job]);
  /**
   * @param {string} tone
   * @param {number} from
   * @param {number} to
   */
  const bar = (tone, from, to) => el(`i.${tone}`, {
    style: { left: share((from - start) / (end - start)), width: share((to - from) / (end - start)) },
  });

  const times = job && timesOf(job, end);
  const hasRun = row.state === "running" || !isUnfinished(row);
  return el("a", { href: `#/jobs/${row.id}`, title: `Job ${row.id}: ${row.state}` },
    el("code.clipped", el("span.muted", `${row.id} `), row.command),
    el("span.track", times && [
      bar("queued", times.created, times.started),
      hasRun && bar(jobTone(row.state), times.started, times.ended),
    ]),
    el("small.muted", times && hasRun ? duration(times.ended - times.started) : row.state),
  );
}

/**
 * All on the cluster's clock: `exit` is on a node's, so only its length is used.
 * @param {Job} job
 * @param {number} now
 */
function timesOf(job, now) {
  const [created, changed] = [Date.parse(job.created), Date.parse(job.changed)];
  if (job.state === "running") return { created, started: changed, ended: Math.max(changed, now) };
  if (isUnfinished(job)) return { created, started: now, ended: now };
  const ranMs = job.exit ? Date.parse(job.exit.ended) - Date.parse(job.exit.started) : 0;
  return { created, started: changed - ranMs, ended: changed };
}
