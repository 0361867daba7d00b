// The images, and the progress of imports.

import { ImportDialog } from "../actions/import-image.js";
import { mayCreate } from "../actions/offers.js";
import { Verbs } from "../actions/verbs.js";
import { images, schema } from "../live/cluster.js";
import { useFile } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { parseFields, parseSize } from "../tree/parse.js";
import { el } from "../ui/element.js";
import { bytes } from "../ui/format.js";
import { transferProgress } from "../ui/gauges.js";
import { icon } from "../ui/icons.js";
import { emptyState, pageHeader, whenLoaded } from "../ui/layout.js";
import { badge } from "../ui/states.js";
import { table } from "../ui/table.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

const PROGRESS_INTERVAL_MS = 1000;

/** @type {import("../ui/table.js").Column[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: ({ name }) => el("strong", name) },
  { key: "state", title: "State", cell: stateCell },
  { key: "format", title: "Format", isOptional: true },
  { key: "size", title: "Size", isNumeric: true, cell: ({ size }) => size !== "0" && bytes(parseSize(size)) },
  { key: "nodes", title: "Nodes", isOptional: true },
  { key: "owner", title: "Owner", isOptional: true },
  { key: "sha256", title: "SHA-256", isOptional: true, cell: ({ sha256 }) => sha256.slice(0, 12) },
  {
    key: "actions",
    title: "",
    cell: (status) =>
      h(Verbs, { kind: "images", object: `images/${status.name}`, name: status.name, status, featured: ["delete"] }),
  },
];

export function ImagesPage() {
  const [isImporting, setImporting] = useState(false);
  const attributes = useStore(schema).data?.new.images;
  const importButton = () => mayCreate("images") &&
    el("button.button.primary", { onClick: () => setImporting(true) }, icon("add"), "Import image");
  const advice = "Upload a disk image, or choose a distribution from the catalogue.";
  return [
    pageHeader({ title: "Images", subtitle: "The disks, ISOs and kernels that VMs boot from" }, importButton()),
    el(".card", whenLoaded(useStore(images), (rows) =>
      rows.length > 0 ? table(COLUMNS, rows) : emptyState("images", "No images yet", advice, importButton()))),
    isImporting && attributes && h(ImportDialog, { attributes, onClose: () => setImporting(false) }),
  ];
}

/** @param {Fields} image */
function stateCell({ name, state }) {
  if (state === "importing") return h(ImportProgress, { name });
  return [badge(state), state === "failed" && h(ImportError, { name })];
}

/** @param {{name: string}} props */
function ImportProgress({ name }) {
  const { data: status } = useFile(`images/${name}`, "status", parseFields, { everyMs: PROGRESS_INTERVAL_MS });
  const node = status?.["importing-on"];
  return transferProgress(node ? `importing on ${node}` : "importing", Number(status?.received), Number(status?.total));
}

/** @param {{name: string}} props */
function ImportError({ name }) {
  return el("p.muted", useFile(`images/${name}`, "status", parseFields).data?.error);
}
