// The dialog that imports an image.

import { execute } from "../tree/client.js";
import { createCommand, uploadCommand } from "../tree/commands.js";
import { upload } from "../tree/upload.js";
import { el } from "../ui/element.js";
import { transferProgress } from "../ui/gauges.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { CommandDialog } from "./dialog.js";

/** An import without its source's `required` attribute would wait for an upload. */
const SOURCES = [
  { title: "Upload", optional: ["sha256"] },
  { title: "Catalogue", required: "catalogue", optional: ["mirror"] },
  { title: "URL", required: "url", optional: ["sha256"] },
  { title: "Snapshot", required: "from", optional: [] },
];

/** @param {{attributes: Attribute[], onClose: () => void}} props */
export function ImportDialog({ attributes, onClose }) {
  const [source, setSource] = useState(SOURCES[0]);
  const [file, setFile] = useState(/** @type {File | undefined} */ (undefined));
  const [sentBytes, setSentBytes] = useState(0);
  const names = ["name", "firmware", source.required, ...source.optional];

  /** @param {typeof source} next */
  const choose = (next) => {
    if (next !== source) setFile(undefined);
    setSource(next);
  };

  return h(CommandDialog, {
    title: "Import an image",
    submitLabel: "Import",
    intro: [
      el(".segments", SOURCES.map((each) =>
        el("button", { type: "button", "aria-pressed": each === source, onClick: () => choose(each) }, each.title))),
      !source.required && el("input", {
        type: "file",
        required: true,
        "aria-label": "Image file",
        onChange: (event) => setFile(event.currentTarget.files?.[0]),
      }),
      file && sentBytes > 0 && transferProgress("Uploading. Keep this tab open.", sentBytes, file.size),
    ],
    attributes: attributes.filter(({ name }) => names.includes(name)),
    toCommand: (assignments) => (file ? uploadCommand(file, assignments) : createCommand("images", assignments)),
    submit: async (command, values) => {
      if (source.required && !values[source.required]) throw new Error(`${source.required}= is required`);
      await execute(command);
      if (file) await upload(`images/${values.name.trim()}/data`, file, setSentBytes).finally(() => setSentBytes(0));
    },
    onClose,
  });
}
