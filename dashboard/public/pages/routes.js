// Chooses the page for a route.

import { h } from "../vendor/preact.js";
import { AuditPage } from "./audit.js";
import { PlanPage, PlansPage } from "./backups.js";
import { EventsPage } from "./events.js";
import { ImagesPage } from "./images.js";
import { JobPage } from "./jobs/job.js";
import { JobsPage } from "./jobs/list.js";
import { ListPage } from "./lists.js";
import { NodePage } from "./nodes/node.js";
import { OverviewPage } from "./overview/overview.js";
import { VmsPage } from "./vms/list.js";
import { VmPage } from "./vms/vm.js";

/** @param {string[]} route */
export function page([section, id, tab]) {
  if (section === "vms") return id ? h(VmPage, { key: id, id, tab }) : h(VmsPage, {});
  if (section === "jobs") return id ? h(JobPage, { key: id, id }) : h(JobsPage, {});
  if (section === "nodes" && id) return h(NodePage, { key: id, name: id });
  if (section === "images") return h(ImagesPage, {});
  if (section === "events") return h(EventsPage, {});
  if (section === "users" || section === "ipam" || section === "volumes" || section === "storage") {
    return h(ListPage, { key: section, kind: section });
  }
  if (section === "backups") return id ? h(PlanPage, { key: id, name: id }) : h(PlansPage, {});
  if (section === "audit") return h(AuditPage, {});
  return h(OverviewPage, {});
}
