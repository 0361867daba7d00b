// What the Logs tab keeps and shows.

import assert from "node:assert/strict";
import { test } from "node:test";
import {
  KEPT_CHARS_MAX, KEPT_ENTRIES_MAX, LINE_CHARS_MAX, matching, pastEntries, withOutput,
} from "../public/pages/vms/log-entries.js";
import { parseEvents } from "../public/tree/parse.js";

/** @param {number} ms */
const at = (ms) => new Date(ms).toISOString();

/** @param {import("../public/pages/vms/log-entries.js").Entry[]} entries */
const shown = (entries) => entries.map(({ time, text, isStart }) => (isStart ? time : `${time} ${text}`));

test("a start is shown before the first line that follows it", () => {
  const starts = [1, 2, 5, 8].map((ms) => `${ms} ${at(ms)} vms/1 starting generation ${ms}\n`);
  const events = parseEvents(`${starts.join("")}9 ${at(9)} vms/1 running generation 8\n`);
  const past = pastEntries(`${at(3)} one\r\n${at(4)} ${at(9)} two\n${at(6)} $ `, events);
  assert.deepEqual(shown(matching(past, "")), [2, "3 one\n", `4 ${at(9)} two\n`, 5, "6 $ "]);
  // The browser's clock may be behind the node's.
  assert.deepEqual(shown(matching(withOutput(past, "One more", 7), "ONE")), [2, "3 one\n", 8, "7 One more"]);
});

test("a line that arrives in pieces keeps its first time, and loses a divided sequence", () => {
  const entries = withOutput(withOutput([], "a\nb\x1b[3", 1), "1mc\r\nd\u202e", 2);
  assert.deepEqual(shown(entries), ["1 a\n", "1 bc\n", "2 d\\u{202e}"]);
  assert.deepEqual(entries.map(({ key }) => key), [1, 2, 3]);
});

test("only the newest output is kept, with or without newlines", () => {
  const short = withOutput(withOutput([], "\n".repeat(KEPT_ENTRIES_MAX), 1), "end", 2);
  assert.deepEqual([short.length, short.at(-1)?.text], [KEPT_ENTRIES_MAX, "end"]);
  const long = withOutput(withOutput([], "x".repeat(2 * KEPT_CHARS_MAX), 1), "end", 2);
  assert.deepEqual([long.length, long.at(-1)?.text], [KEPT_CHARS_MAX / LINE_CHARS_MAX, "end"]);
});
