// Chooses the page for a route.

import { h } from "../vendor/preact.js";
import { AuditPage } from "./audit.js";
import { PlanPage, PlansPage } from "./backups/plans.js";
import { EventsPage } from "./events.js";
import { ImagesPage } from "./images.js";
import { JobPage } from "./jobs/job.js";
import { JobsPage } from "./jobs/list.js";
import { PoolsPage, StoragePage } from "./lists.js";
import { NodePage } from "./nodes/node.js";
import { OperationsPage } from "./operations/list.js";
import { OverviewPage } from "./overview/overview.js";
import { UsersPage } from "./users.js";
import { VmsPage } from "./vms/list.js";
import { VmPage } from "./vms/vm.js";
import { VolumesPage } from "./volumes.js";

/** @param {string[]} route */
export function page([section, id, tab]) {
  if (section === "vms") return id ? h(VmPage, { key: id, id, tab }) : h(VmsPage, {});
  if (section === "jobs") return id ? h(JobPage, { key: id, id }) : h(JobsPage, {});
  if (section === "nodes" && id) return h(NodePage, { key: id, name: id });
  if (section === "images") return h(ImagesPage, {});
  if (section === "events") return h(EventsPage, {});
  if (section === "volumes") return h(VolumesPage, {});
  if (section === "storage") return h(StoragePage, {});
  if (section === "ipam") return h(PoolsPage, {});
  if (section === "users") return h(UsersPage, {});
  if (section === "operations") return h(OperationsPage, {});
  if (section === "backups") return id ? h(PlanPage, { key: id, name: id }) : h(PlansPage, {});
  if (section === "audit") return h(AuditPage, {});
  return h(OverviewPage, {});
}
