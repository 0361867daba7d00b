// The message of a refusal, with its remedy as a button. The file `errors` has the message as data
// (docs/interfaces/mounting.md).

import { commit } from "../tree/call.js";
import { messageOf, read } from "../tree/client.js";
import { useEffect, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { el } from "./element.js";

/** @typedef {{text?: string, vm?: {id: number, name: string | null}, read?: string, write?: Write}} Part */

/** Shows the plain message until its parts have arrived, and if it has none. @param {{message: string}} props */
export function Reason({ message }) {
  const [found, setFound] = useState(/** @type {{message: string, parts?: Part[]}} */ ({ message }));
  useEffect(() => {
    findParts(message).then((parts) => setFound({ message, parts }), () => {});
  }, [message]);
  const { parts } = found;
  if (found.message !== message || !parts) return message;
  return parts.map(({ text, vm, read: file, write }) =>
    (write ? h(RemedyButton, byNumber(write, parts)) : text ?? file ?? vm?.name ?? vm?.id));
}

/** A name may pass to another VM while the message is shown. @param {Write} write @param {Part[]} parts */
function byNumber(write, parts) {
  const vm = parts.find((part) => write.path === `vms/${part.vm?.name}/ctl`)?.vm;
  return vm ? { ...write, path: `vms/${vm.id}/ctl` } : write;
}

/** @param {string} message */
async function findParts(message) {
  /** @type {{message: string, parts: Part[] | null}[]} */
  const records = (await read("errors")).split("\n").filter(Boolean).map((line) => JSON.parse(line));
  return records.reverse().find((record) => record.message === message)?.parts ?? undefined;
}

/** @param {Write} remedy */
function RemedyButton({ path, line }) {
  const [outcome, setOutcome] = useState("");
  if (outcome) return `${line}: ${outcome}`;
  const onClick = () => commit({ path, line }).then(() => "accepted; now try again", messageOf).then(setOutcome);
  return el("button.button", { type: "button", onClick }, line);
}
