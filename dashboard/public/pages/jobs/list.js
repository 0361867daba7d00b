// The queues, the timeline and the list of jobs.

import { CreateButton } from "../../actions/create-button.js";
import { Verbs } from "../../actions/verbs.js";
import { jobs, queues } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { count, dateTime, plural } from "../../ui/format.js";
import { card, emptyState, link, nodeLink, pageHeader, whenLoaded } from "../../ui/layout.js";
import { badge, jobTone } from "../../ui/states.js";
import { BrowsableTable } from "../../ui/browsable-table.js";
import { h } from "../../vendor/preact.js";
import { Timeline } from "./timeline.js";

/** @type {Column[]} */
const COLUMNS = [
  { key: "id", title: "ID", isNumeric: true },
  { key: "command", title: "Command", cell: ({ id, command }) => link(`jobs/${id}`, el("code.clipped", command)) },
  { key: "state", title: "State", cell: ({ state }) => badge(state, jobTone) },
  { key: "node", title: "Node", isOptional: true, cell: ({ node }) => nodeLink(node) },
  { key: "owner", title: "Owner", isOptional: true },
  { key: "created", title: "Created", isOptional: true, cell: ({ created }) => el("span.muted", dateTime(created)) },
];

export function JobsPage() {
  const list = useStore(jobs);
  const queueRows = useStore(queues).data ?? [];
  const newJob = () => h(CreateButton, { kind: "jobs" });
  const advice = "A job runs a command in a sandbox, on any node with capacity. Try uname -a.";
  return [
    pageHeader({ title: "Jobs", subtitle: list.data && plural(list.data.length, "job") }, newJob()),
    whenLoaded(list, (rows) => [
      el(queueRows.length > 0 ? ".with-aside" : "div",
        rows.length > 0 ? h(Timeline, { rows }) : el(".card", emptyState("jobs", "No jobs yet", advice, newJob())),
        queueRows.length > 0 && card("Queues", queueRows.map(({ name }) => h(Queue, { key: name, name }))),
      ),
      rows.length > 0 && h(BrowsableTable, { kind: "jobs", columns: COLUMNS, rows, initialSort: "-id" }),
    ]),
  ];
}

/** @param {Fields} queue */
const toggleVerb = ({ state }) => (state === "open" ? "pause" : "resume");

/** @param {{name: string}} props */
function Queue({ name }) {
  const object = `jobs/queues/${name}`;
  return whenLoaded(useFile(object, "status", parseFields, { subjects: ["jobs"] }), (queue) => el(".queue",
    el(".spread",
      el(".row", el("strong", name), queue.state !== "open" && badge(queue.state)),
      h(Verbs, { kind: "queues", object, name, status: queue, featured: [toggleVerb(queue)], hasMenu: true }),
    ),
    el(".figures", ["running", "waiting", "dead"].map((key) =>
      el("span.muted", el("strong", count(Number(queue[key]))), ` ${key}`))),
  ));
}
