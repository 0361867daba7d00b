// Reads a VM's past output, and then follows its `console`.

import { abandon, messageOf, openSocket, read, readAvailable } from "../../tree/client.js";
import { parseEvents } from "../../tree/parse.js";
import { withoutOverlap } from "../../ui/format.js";
import { KEPT_CHARS_MAX, pastEntries, withOutput } from "./log-entries.js";

/** New output is shown in batches. The first one also waits for output that the log has already. */
const BATCH_MS = 200;

/** @typedef {Loaded<import("./log-entries.js").Entry[]> & {isFollowing?: boolean}} Log */

/** @param {string} object */
async function readPast(object) {
  const [log, events] = await Promise.all([read(`${object}/timed-log`), readAvailable(`${object}/events`)]);
  return pastEntries(log, parseEvents(events));
}

/**
 * Returns the function that stops reading.
 * @param {string} object
 * @param {boolean} follows
 * @param {(log: Log) => void} onChange
 */
export function readLog(object, follows, onChange) {
  /** @type {Log} */
  let log = { isFollowing: follows };
  let pending = "";
  /** Whether `pending` may begin with the end of the past output. */
  let mayOverlap = true;
  let isStopped = false;
  let timer = 0;

  /** @param {Log} change */
  const update = (change) => {
    log = { ...log, ...change };
    if (!isStopped) onChange(log);
  };
  const showPending = () => {
    timer = 0;
    const { data = [] } = log;
    const output = mayOverlap ? withoutOverlap(data.map(({ raw }) => raw).join(""), pending) : pending;
    pending = "";
    mayOverlap = false;
    if (output) update({ data: withOutput(data, output, Date.now()) });
  };
  const showPendingSoon = () => {
    if (log.data) timer ||= window.setTimeout(showPending, BATCH_MS);
  };
  const load = () => readPast(object).then((data) => {
    update({ data });
    showPendingSoon();
  }, (error) => {
    if (socket) abandon(socket);
    update({ error: messageOf(error), isFollowing: false });
  });

  // The console is opened only for reading, and before the log is read, so that no output falls between the two.
  const socket = follows && openSocket(`${object}/console`, "r", {
    onText: (text) => {
      pending += text;
      if (pending.length > 2 * KEPT_CHARS_MAX) pending = pending.slice(-KEPT_CHARS_MAX);
      showPendingSoon();
    },
    onEnd: (error) => {
      log = { ...log, error, isFollowing: false };
      if (log.data) update({});
      else void load();
    },
  });
  if (socket) socket.onopen = load;
  else void load();

  return () => {
    isStopped = true;
    if (socket) abandon(socket);
  };
}
