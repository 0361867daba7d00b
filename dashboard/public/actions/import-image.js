// The dialog that imports an image, and the progress of an import.

import { pick } from "../forms/assignments.js";
import { FormDialog } from "../forms/dialog.js";
import { writeStep } from "../forms/steps.js";
import { PROGRESS_INTERVAL_MS } from "../live/cluster.js";
import { useFile } from "../live/resource.js";
import { commit } from "../tree/call.js";
import { createCommand, uploadCommand } from "../tree/commands.js";
import { parseFields } from "../tree/parse.js";
import { upload } from "../tree/upload.js";
import { el } from "../ui/element.js";
import { transferProgress } from "../ui/gauges.js";
import { segments } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { offeredFields } from "./offers.js";

/** The first attribute is required: without it, the import would wait for an upload. @type {Fields} */
const SOURCES = {
  Catalogue: "catalogue name mirror firmware users",
  Container: "url name secret users",
  Upload: "name sha256 firmware users",
  URL: "url name sha256 secret firmware users",
  Snapshot: "from name firmware users",
};
const CONTAINER_URL = {
  label: "Container image",
  help: "as for docker pull, such as nginx:1.27 or ghcr.io/owner/app; also a docker:// or oci:// URL",
};

/** @param {Assignment} assignment @returns {Assignment} */
const withRegistryScheme = ([name, value]) =>
  [name, name === "url" && !value.includes("://") ? `docker://${value}` : value];

/** @param {CreateProps} props */
export function ImportDialog({ title, tables }) {
  const [source, setSource] = useState("Catalogue");
  const [file, setFile] = useState(/** @type {File | undefined} */ (undefined));
  const [sentBytes, setSentBytes] = useState(0);
  const offered = offeredFields(tables.fields.images);
  const sources = Object.keys(SOURCES).filter((each) => pick(offered, SOURCES[each].split(" ", 1)).length > 0);
  const names = SOURCES[source].split(" ");
  const fields = pick(offered, names).map((field) => {
    if (source === "Container" && field.name === "url") return { ...field, ...CONTAINER_URL, required: true };
    if (field.name !== "name") return { ...field, required: field.name === names[0] };
    return { ...field, help: "its name in this cluster", required: source !== "Catalogue" };
  });

  /** @param {Assignment[]} assignments @returns {Step[]} */
  const toSteps = (assignments) => {
    const { name, catalogue } = Object.fromEntries(assignments);
    if (catalogue && !name) return [writeStep(createCommand("images", [["name", catalogue], ...assignments]))];
    if (source === "Container") return [writeStep(createCommand("images", assignments.map(withRegistryScheme)))];
    if (source !== "Upload" || !file) return [writeStep(createCommand("images", assignments))];
    const command = uploadCommand(file, assignments);
    const run = async () => {
      await commit(command);
      await upload(`images/${name}/data`, file, setSentBytes).finally(() => setSentBytes(0));
    };
    return [{ shell: command.shell, run }];
  };

  return h(FormDialog, {
    title,
    submitLabel: "Import",
    intro: [
      segments(sources, source, setSource),
      source === "Upload" && el("p.muted", "A disk image, an ISO, or a container image from docker save."),
      source === "Upload" && el("input", {
        type: "file",
        required: true,
        "aria-label": "Image file",
        onChange: (event) => setFile(event.currentTarget.files?.[0]),
      }),
      file && sentBytes > 0 && transferProgress("Uploading. Keep this tab open.", sentBytes, file.size),
    ],
    fields,
    toSteps,
  });
}

/** @param {{name: string}} props */
export function ImportProgress({ name }) {
  const { data: status } = useFile(`images/${name}`, "status", parseFields, { everyMs: PROGRESS_INTERVAL_MS });
  const node = status?.["importing-on"];
  return transferProgress(node ? `Importing on ${node}` : "Importing", Number(status?.received), Number(status?.total));
}
