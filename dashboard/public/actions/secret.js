// The dialog that creates a secret, or replaces its value.

import { FormDialog } from "../forms/dialog.js";
import { secretInput } from "../forms/secret-input.js";
import { announce } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { segments } from "../ui/layout.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { secretSteps, secretValueStep } from "./creation-steps.js";

/** With `existing`, only that secret's value is replaced. @param {CreateProps & {existing?: string}} props */
export function SecretDialog({ title, tables, existing }) {
  const [source, setSource] = useState("Text");
  const [text, setText] = useState("");
  const [file, setFile] = useState(/** @type {File | undefined} */ (undefined));
  const value = source === "Text" ? text : file ?? "";
  const fileInput = el("input", {
    key: "file",
    type: "file",
    required: true,
    "aria-label": "File with the value",
    onChange: (event) => setFile(event.currentTarget.files?.[0]),
  });

  return h(FormDialog, {
    title,
    submitLabel: existing ? "Save" : "Create",
    fields: existing ? [] : tables.fields.secrets,
    subjects: [{ title: "Only for some hosts", attributes: ["hosts", "query", "path"] }],
    extra: () => el(".field",
      el(".spread", el("strong", "Value"), segments(["Text", "File"], source, setSource)),
      source === "Text" ? secretInput(text, setText) : fileInput,
      el("small.muted", "Nobody can read it back. A running container gets a new value at its next start."),
    ),
    toSteps: (assignments) => (existing ? [secretValueStep(existing, value)] : secretSteps(assignments, value)),
    onDone: () => announce(`${title} – done`),
  });
}
