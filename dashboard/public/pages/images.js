// The images, and who may boot them.

import { CreateButton } from "../actions/create-button.js";
import { ImportProgress } from "../actions/import-image.js";
import { namedVerbs } from "../actions/verbs.js";
import { images } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { BrowsableTable } from "../ui/browsable-table.js";
import { el } from "../ui/element.js";
import { emptyState, pageHeader, whenLoaded } from "../ui/layout.js";
import { badge } from "../ui/states.js";
import { actionsColumn, NAME_COLUMN, sizeColumn } from "../ui/table.js";
import { h } from "../vendor/preact.js";

/** @type {Column[]} */
const COLUMNS = [
  NAME_COLUMN,
  { key: "state", title: "State", cell: stateCell },
  { key: "format", title: "Format", isOptional: true },
  sizeColumn("size", "Size"),
  { key: "nodes", title: "Nodes", isOptional: true },
  { key: "owner", title: "Owner", isOptional: true },
  { key: "users", title: "Users", isOptional: true, cell: ({ users }) => users || el("span.muted", "everyone") },
  { key: "sha256", title: "SHA-256", isOptional: true, cell: ({ sha256 }) => sha256?.slice(0, 12) },
  actionsColumn((image) => [
    image.state === "ready" && h(CreateButton, { kind: "vms", isSecondary: true, initial: { image: image.name } }),
    namedVerbs("images", image, [{ verb: "set", label: "Share", only: ["users"] }, "delete"]),
  ]),
];

export function ImagesPage() {
  const advice = "Choose a distribution from the catalogue, or upload a disk image.";
  return [
    pageHeader({ title: "Images", subtitle: "The disks, ISOs and kernels that VMs boot from" },
      h(CreateButton, { kind: "images" })),
    whenLoaded(useStore(images), (rows) => rows.length > 0
      ? h(BrowsableTable, { kind: "images", columns: COLUMNS, rows, initialSort: "name" })
      : el(".card", emptyState("images", "No images yet", advice, h(CreateButton, { kind: "images" })))),
  ];
}

/** @param {Fields} image */
function stateCell({ name, state, error }) {
  return state === "importing" ? h(ImportProgress, { name }) : [badge(state), error && el("p.muted", error)];
}
