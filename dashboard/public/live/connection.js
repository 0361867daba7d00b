// The page's one event stream. After an interruption it resumes at the next sequence number.

import { isNotFound, isTransient, read, Refusal } from "../tree/client.js";
import { parseEvents, parseFields } from "../tree/parse.js";
import { Store } from "./store.js";

const RETRY_DELAY_MS = 2000;
/** The server pings every 10 s. */
const SILENCE_TIMEOUT_MS = 25_000;

export const isConnected = new Store(true);

export const isTabVisible = new Store(!document.hidden);

/** What a node that is starting waits for, or "". */
export const waitReason = new Store("");

/** The tree's /me. */
export const me = new Store(/** @type {Fields} */ ({}));

/** The tree's /status, as of the last change of quorum or leader. */
export const clusterStatus = new Store(/** @type {Fields} */ ({}));

/** The events of the newest log entry, or "reset" if events were missed and everything must be read again. */
export const changes = new Store(/** @type {TreeEvent[] | "reset"} */ ([]));

/** @type {EventSource | undefined} */
let source;
/** @type {number | undefined} */
let lastSeq;
let timer = 0;

/** A confined user has no /status, and gets the lines that the page needs in /me. */
export const readStatus = () =>
  read("status").catch((error) => (isNotFound(error) ? read("me") : Promise.reject(error))).then(parseFields);

/** Once this has returned, every change that a later read misses arrives in `changes`. */
export async function connect() {
  try {
    // Unlike an EventSource, a read can tell an ended session from a lost connection.
    const [identity, status] = await Promise.all([read("me").then(parseFields), readStatus()]);
    // A login in another tab replaces this tab's cookie too.
    if (me.value.user && me.value.user !== identity.user) return location.reload();
    me.set(identity);
    clusterStatus.set(status);
    waitReason.set("");
  } catch (error) {
    waitReason.set(error instanceof Refusal && error.status === 503 ? error.message : "");
    return isTransient(error) ? reconnectLater() : isConnected.set(false);
  }
  disconnect();
  if (lastSeq === undefined) {
    lastSeq = Number(clusterStatus.value.seq);
    changes.set("reset");
  }
  if (!document.hidden) openStream(lastSeq + 1);
}

/** @param {number} from */
function openStream(from) {
  source = new EventSource(`/events?from=${from}`);
  source.onerror = reconnectLater;
  source.onopen = () => isConnected.set(true);
  source.onmessage = ({ data, lastEventId }) => {
    lastSeq = Number(lastEventId);
    changes.set(parseEvents(data));
  };
  source.addEventListener("status", ({ data }) => clusterStatus.set(parseFields(data)));
  source.addEventListener("reset", () => {
    disconnect();
    lastSeq = undefined;
    void connect();
  });
  for (const type of ["message", "ping"]) source.addEventListener(type, restartWatchdog);
  restartWatchdog();
}

function restartWatchdog() {
  clearTimeout(timer);
  timer = window.setTimeout(reconnectLater, SILENCE_TIMEOUT_MS);
}

function disconnect() {
  source?.close();
  clearTimeout(timer);
}

function reconnectLater() {
  disconnect();
  isConnected.set(false);
  timer = window.setTimeout(connect, RETRY_DELAY_MS);
}

// A browser opens at most six HTTP/1.1 connections to a host, so hidden tabs must not hold one each.
document.addEventListener("visibilitychange", () => {
  isTabVisible.set(!document.hidden);
  if (document.hidden) disconnect();
  else void connect();
});
