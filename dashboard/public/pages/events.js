// Lists of events: the cluster's, and one object's.

import { vms } from "../live/cluster.js";
import { recentEvents } from "../live/recent-events.js";
import { useResource } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { readAvailable } from "../tree/client.js";
import { parseEvents } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { shortTime } from "../ui/format.js";
import { card, link, pageHeader, whenLoaded } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { jobTone, toneOf } from "../ui/states.js";
import { useMemo } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

export function EventsPage() {
  return [
    pageHeader({ title: "Events", subtitle: "The latest changes in the cluster, newest first" },
      h(ShellLine, { line: "blixard cat events" })),
    el(".card", h(RecentEvents, { limit: Infinity })),
  ];
}

/** @param {{limit: number}} props */
export function RecentEvents({ limit }) {
  const rows = useStore(vms).data;
  const vmNames = useMemo(() => new Map(rows?.map(({ id, name }) => [id, name])), [rows]);
  /** @param {string} subject */
  const subjectLink = (subject) => {
    const [kind, id] = subject.split("/");
    if (kind === "vms") return link(subject, `vms/${vmNames.get(id) || id}`);
    return /^(jobs\/\d|nodes\/|images\/)/.test(subject) ? link(subject, subject) : subject;
  };
  return whenLoaded(useStore(recentEvents), (events) => eventList(events.slice(-limit), subjectLink));
}

/** @param {{object: string}} props */
export function ObjectEvents({ object }) {
  const events = useResource(object, () => readAvailable(`${object}/events`).then(parseEvents), { subjects: [object] });
  return card("Events", whenLoaded(events, eventList));
}

/** @param {TreeEvent[]} events @param {(subject: string) => Child} [subjectView] */
function eventList(events, subjectView) {
  if (events.length === 0) return el("p.empty.muted", "Events appear here as they happen.");
  return el("ol.events", events.map(({ time, subject, event, message }) => {
    const tone = (subject.startsWith("jobs/") ? jobTone : toneOf)(event);
    return el("li",
      el(`span.dot.${tone}`),
      subjectView && el("span.subject", subjectView(subject)),
      el("span.message", event, el("span.muted", ` ${message}`)),
      el("time.muted", { dateTime: time }, shortTime(time)),
    );
  }).reverse());
}
