// One job.

import { Verbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseFields } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { card, fieldList, notice, objectPage, pageHeader } from "../../ui/layout.js";
import { badge, jobTone } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";
import { ObjectEvents } from "../events.js";
import { Output } from "./output.js";
import { isUnfinished } from "./timeline.js";

const OMITTED_FIELDS = ["id", "state", "command", "error", "warning"];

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
        h(Output, { title: "Standard output", path: `${object}/out`, attempt: job.attempt }),
        h(Output, { title: "Standard error", path: `${object}/err`, attempt: job.attempt }),
        h(ObjectEvents, { object }),
      ),
      card("Status", fieldList({ ...result, ...job }, OMITTED_FIELDS)),
    ),
  ]);
}

/** @param {Fields} job */
function verbsFor(job) {
  if (isUnfinished(job)) return ["cancel"];
  return job.state === "succeeded" ? ["delete"] : ["retry", "delete"];
}
