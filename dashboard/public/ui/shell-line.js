// A shell command with a button that copies it.

import { useState } from "../vendor/hooks.js";
import { el } from "./element.js";
import { icon } from "./icons.js";

/** @param {{line: string}} props */
export function ShellLine({ line }) {
  const [copied, setCopied] = useState("");
  const copy = () => navigator.clipboard.writeText(line).then(() => setCopied(line));
  return el(".shell-line",
    // A long line scrolls, which the keyboard must be able to do too.
    el("code", { tabIndex: 0 }, line),
    el("button.icon-button", { type: "button", title: "Copy the command", onClick: copy },
      icon(copied === line ? "check" : "copy")),
  );
}
