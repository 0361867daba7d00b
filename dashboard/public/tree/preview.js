// Previews a write, and asks before one that takes something away. Only the node knows which writes do.

import { Store } from "../live/store.js";
import { ask } from "../ui/question.js";
import { write } from "./client.js";
import { parseFields } from "./parse.js";

/** A browser has six connections to a host, and the page needs some of them. */
const PREVIEWS_MAX = 3;

/** The losses that the open form shows. Its button is the answer to them. */
export const lossesInForm = new Store(/** @type {string[]} */ ([]));

/** @typedef {{losses: string[], warnings: string[]}} Preview */

/** Empty after a refusal, which the write itself then gets. @param {Write} command */
async function previewOne({ path, line }) {
  const file = path.replace(/(^|\/)ctl$/, "$1call");
  if (!/(^|\/)(call|new)$/.test(file)) return {};
  return parseFields(await write(file, `${line} preview=yes\n`).catch(() => ""));
}

/** Each text is given once. @param {Write[]} commands @returns {Promise<Preview>} */
export async function preview(commands) {
  /** @type {Fields[]} */
  const replies = [];
  for (let start = 0; start < commands.length; start += PREVIEWS_MAX) {
    replies.push(...await Promise.all(commands.slice(start, start + PREVIEWS_MAX).map(previewOne)));
  }
  /** @param {string} key */
  const texts = (key) => [...new Set(replies.flatMap((reply) => reply[key]?.split("\n") ?? []))];
  return { losses: texts("loss"), warnings: texts("warning") };
}

/** Asks once for all of the writes, and throws unless the user agrees. @param {Write[]} commands */
export async function confirmLosses(commands) {
  const previewed = await preview(commands);
  const hasNewLoss = previewed.losses.some((loss) => !lossesInForm.value.includes(loss));
  if (hasNewLoss && !await ask(previewed.losses)) throw new Error("not confirmed; nothing was changed");
  return previewed;
}
