// Work that the node does while the page waits, or after it has gone.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { fill, press, see, submit, visit } from "../page.js";
import { blixard } from "../support.js";

/** @import { Page } from "playwright-core" */

/** @param {Page} page */
export async function lossIsAskedAboutAndRiskAccepted(page) {
  blixard("set", "bulk-55", "node=nowhere", "tags=a,b");
  await visit(page, "vms/bulk-55");
  await press(page, "Edit");
  await fill(page, { tags: "c" });
  await press(page.getByRole("dialog"), "Save");
  await press(page.getByRole("alertdialog"), "Cancel");
  await see(page, "dialog", "not confirmed");
  assert.match(blixard("cat", "vms/bulk-55/spec"), /tags=a,b/);
  await press(page.getByRole("dialog"), "Save");
  await press(page.getByRole("alertdialog"), "Go on");
  await see(page, ".announcement", /Edit: bulk-55 – done.*tags/s);

  await visit(page, "");
  const risk = page.locator("[aria-label=Risks] li", { hasText: "vm bulk-55" });
  await press(risk, "Accept");
  await risk.waitFor({ state: "detached" });
  assert.match(blixard("risks", "--all"), /vm bulk-55 +yes/);
}

/** @param {Page} page */
export async function backupOutlastsItsPage(page) {
  await visit(page, "vms/shop/backups");
  await press(page, "Restore");
  await fill(page, { name: "web" });
  await assert.rejects(submit(page, "Restore"), /already exists/);

  // A restore waits for this lock, as during pruning.
  const { dir } = JSON.parse(blixard("cat", "backups/nightly/json"));
  const lock = spawn("flock", [`${dir}/chunks`, "sh", "-c", "echo; cat"]);
  const url = page.url();
  try {
    await once(lock.stdout, "data");
    await fill(page, { name: "late" });
    await press(page.getByRole("dialog"), "Restore");
    await see(page, "dialog", "It goes on if you close this tab");
    await page.goto("about:blank");
  } finally {
    lock.stdin.end();
  }
  await page.goto(url);
  await see(page, "[aria-label='Recent requests'] li:first-child", /Restore of shop.*done/);
  await see(page, "[aria-label='Recent requests'] li", /failed.*already exists/);
  blixard("delete", "late");
}

/** There are more of them than a browser has connections. @param {Page} page */
export async function waitingCallsLeaveThePageUsable(page) {
  // It falls asleep meanwhile, for the next step.
  blixard("set", "shop", "idle=10s");
  const names = [20, 21, 22, 23, 24, 25, 26].map((number) => `bulk-${number}`);
  for (const name of names) blixard("set", name, "memory=64M", "after=bulk-1", "tags=held");
  await visit(page, "vms?filter=tag=held");
  await see(page, ".segments", "all7");
  await page.getByLabel("Select all").check();
  await press(page, "Start");
  await press(page.getByRole("dialog"), "Start");
  await see(page, ".segments", "starting7");
  await press(page, "Close");
  await press(page, "Kill");
  await submit(page, "Kill");
  await see(page, ".announcement", "Kill 7 VMs – done");
  await see(page, ".announcement .failure", /Start 7 VMs.*bulk-20: .*bulk-26: /s);
}

/** @param {Page} page */
export async function stopSleepingVm(page) {
  await visit(page, "vms/shop");
  await see(page, ".page-header .badge", "asleep");
  await press(page, "Stop");
  await submit(page, "Stop");
  assert.equal(blixard("cat", "vms/shop/state"), "stopped");
}
