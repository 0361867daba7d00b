// How long an announcement stays.

import assert from "node:assert/strict";
import { test } from "node:test";
import {
  announce, announceFailureOfForm, announcements, announceReply, spendReadingTime,
} from "../public/ui/announcements.js";

/** @param {number} seconds */
function titlesAfter(seconds) {
  spendReadingTime(1000 * seconds);
  return announcements.value.map(({ title }) => title);
}

test("a warning stays until it has been in view for long enough to be read", () => {
  announcements.set([]);
  for (const title of ["waits", "a", "b"]) announce(title, ["word ".repeat(40)]);
  announce("plain");
  assert.deepEqual(titlesAfter(10), ["waits", "a", "b"]);
  assert.deepEqual(titlesAfter(15), ["waits"]);
  assert.deepEqual(titlesAfter(15), []);
});

test("a failure stays until its task has another outcome", () => {
  announcements.set([]);
  announce("Start: a", ["no room"], true);
  announce("Start: b", ["no room"], true);
  announceReply("Start: a", { warnings: [] });
  assert.deepEqual(titlesAfter(3600), ["Start: b"]);
});

test("the failure of a form outlasts other tasks with its title", () => {
  announcements.set([]);
  announceFailureOfForm("Stop 2 VMs", ["a: its node is lost"]);
  announceReply("Stop 2 VMs", { warnings: [] });
  assert.deepEqual(titlesAfter(3600), ["Stop 2 VMs"]);
});
