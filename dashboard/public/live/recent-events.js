// The cluster's newest events, oldest first.

import { readAvailable } from "../tree/client.js";
import { parseEvents } from "../tree/parse.js";
import { readStatus } from "./connection.js";
import { Resource } from "./resource.js";

const EVENTS_MAX = 200;
/** A log entry has anything from no event to thousands, so the search goes back in growing steps. */
const FIRST_SPAN = 4;
const SPAN_FACTOR = 16;

async function readPast() {
  const newest = Number((await readStatus()).seq);
  for (let span = FIRST_SPAN; ; span *= SPAN_FACTOR) {
    const text = await readAvailable("events", `from=${Math.max(1, newest - span)}`);
    const oldestKept = /^# lost:.*(from=\d+)/m.exec(text)?.[1];
    const events = parseEvents(oldestKept ? await readAvailable("events", oldestKept) : text);
    if (oldestKept || span >= newest || events.length >= EVENTS_MAX) return events;
  }
}

/** @type {Resource<TreeEvent[]>} */
export const recentEvents = new Resource(async (update) => {
  if (!update) return (await readPast()).slice(-EVENTS_MAX);
  const newest = update.previous.at(-1)?.seq ?? 0;
  return update.previous.concat(update.events.filter(({ seq }) => seq > newest)).slice(-EVENTS_MAX);
}, { subjects: [""] });
