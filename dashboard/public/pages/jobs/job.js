// One job.

import { Verbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseFields, parseTable } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { card, fieldList, link, nodeLink, notice, objectPage, pageHeader } from "../../ui/layout.js";
import { badge, jobTone } from "../../ui/states.js";
import { table } from "../../ui/table.js";
import { h } from "../../vendor/preact.js";
import { ObjectEvents } from "../events.js";
import { Output } from "./output.js";
import { isUnfinished } from "./timeline.js";

const OMITTED_FIELDS = ["id", "state", "command", "error", "warning"];

/** @type {Column[]} */
const MEMBER_COLUMNS = [
  { key: "index", title: "Index", isNumeric: true },
  { key: "id", title: "Job", cell: ({ id }) => link(`jobs/${id}`, id) },
  { key: "state", title: "State", cell: ({ state }) => badge(state, jobTone) },
  { key: "node", title: "Node", cell: ({ node }) => nodeLink(node) },
  { key: "results", title: "Results" },
];

/** @param {{id: string}} props */
export function JobPage({ id }) {
  const object = `jobs/${id}`;
  const result = useFile(object, "result", parseFields).data;
  const why = useFile(object, "why", String, { subjects: [object, "nodes", "jobs/queues"] }).data;
  return objectPage(useFile(object, "status", parseFields), "jobs", (job) => [
    pageHeader({ title: `Job ${id}`, badges: badge(job.state, jobTone), subtitle: el("code", job.command) },
      h(Verbs, { kind: "jobs", object, name: `job ${id}`, status: job, featured: verbsFor(job), hasMenu: true })),
    notice(job.error),
    notice(job.warning, "warn"),
    el(".with-aside",
      el(".stack",
        why && card("Why it waits", el("p.prose", why)),
        job.members && h(Members, { object }),
        h(Output, { title: "Standard output", path: `${object}/out`, attempt: job.attempt }),
        h(Output, { title: "Standard error", path: `${object}/err`, attempt: job.attempt }),
        h(ObjectEvents, { object }),
      ),
      card("Status", fieldList({ ...result, ...job }, OMITTED_FIELDS)),
    ),
  ]);
}

/** @param {{object: string}} props */
function Members({ object }) {
  const members = useFile(object, "members", parseTable, { subjects: ["jobs", "nodes"] }).data;
  return members && card("Members", table(MEMBER_COLUMNS, members));
}

/** @param {Fields} job */
function verbsFor(job) {
  if (isUnfinished(job)) return ["cancel"];
  return job.state === "succeeded" ? ["delete"] : ["retry", "delete"];
}
