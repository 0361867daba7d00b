// The cluster at a glance.

import { CreateButton } from "../../actions/create-button.js";
import { isAdmin } from "../../actions/offers.js";
import { nodes, nodeUsage, vms } from "../../live/cluster.js";
import { clusterStatus } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { announce } from "../../ui/announcements.js";
import { Chart } from "../../ui/chart.js";
import { el } from "../../ui/element.js";
import { card, link, pageHeader, whenLoaded } from "../../ui/layout.js";
import { h } from "../../vendor/preact.js";
import { RecentEvents } from "../events.js";
import { NodeCard } from "../nodes/card.js";
import { Problems } from "./problems.js";
import { Risks } from "./risks.js";
import { Totals } from "./totals.js";

const EVENTS_SHOWN = 8;

/** The overview does not wait for the form's code. */
const addNode = () => import("../../actions/admit.js").then(
  ({ openInvitationForm }) => openInvitationForm(),
  () => announce("The form could not be loaded", ["Reload the page when the node is reachable."]),
);

export function OverviewPage() {
  const status = useStore(clusterStatus);
  const nodeList = useStore(nodes);
  const usage = useStore(nodeUsage).data;
  /** @param {string} column */
  const perNode = (column) => [...(usage ?? [])].map(([label, rows]) => ({ label, rows, column }));

  return [
    pageHeader({ title: "Overview", subtitle: `Cluster ${status.cluster}, as seen from ${status.node}` },
      el(".row",
        isAdmin() && el("button.button", { onClick: addNode }, "Add node"),
        h(CreateButton, { kind: "jobs", isSecondary: true }),
        h(CreateButton, { kind: "vms" }),
      )),
    h(Totals, {}),
    whenLoaded(useStore(vms), (vmRows) => [
      h(Problems, { nodeRows: nodeList.data ?? [], vmRows }),
      h(Risks, {}),
      whenLoaded(nodeList, (rows) => el(".node-cards", rows.map((node) => h(NodeCard, {
        key: node.name,
        node,
        isLeader: node.name === status.leader,
        sample: usage?.get(node.name)?.at(-1),
        vmRows: vmRows.filter((vm) => vm.node === node.name),
      })))),
      el(".thirds",
        h(Chart, { title: "CPU by node", unit: "percent", series: perNode("cpu") }),
        h(Chart, { title: "Memory by node", unit: "bytes", series: perNode("memory") }),
        card("Recent events", h(RecentEvents, { limit: EVENTS_SHOWN }), link("events", "View all")),
      ),
    ]),
  ];
}
