// The list of VMs: live changes, filters and selections.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { follow, press, see, submit, unfold, visit } from "../page.js";
import { blixard } from "../support.js";

/** @import { Page } from "playwright-core" */

/** @param {Page} page */
export async function seeChangesFromTheShell(page) {
  await follow(page, "VMs");
  await see(page, "tr", "web");
  blixard("new", "vms", "name=from-shell", "image=tiny");
  await see(page, "tr", "from-shell");
  blixard("rm", "vms/from-shell");
  await page.getByText("from-shell").waitFor({ state: "detached" });
  execSync("seq -f 'name=bulk-%g image=tiny' 60 | blixard new vms -");
  await see(page, ".toolbar", "1–50 of 61");
  await page.keyboard.type("/bulk-60");
  await see(page, "tr", "bulk-60");
  await page.getByLabel("Filter").fill("missed");
}

/** @param {Page} page */
export async function resumeAfterLostConnection(page) {
  await page.context().setOffline(true);
  // Going offline does not end an open stream, but this makes the page open a new one.
  await page.evaluate(() => document.dispatchEvent(new Event("visibilitychange")));
  await see(page, ".banner", "Reconnecting");
  blixard("new", "vms", "name=missed", "image=tiny");
  await page.context().setOffline(false);
  await see(page, "tr", "missed");
  await page.locator(".banner").waitFor({ state: "hidden" });
}

/** @param {Page} page */
export async function deleteSeveralVms(page) {
  await page.getByLabel("Filter").fill("bulk-5");
  await see(page, ".segments", "all11");
  await page.getByLabel("Select all").check();
  await page.getByLabel("Select bulk-55").uncheck();
  await press(page, "Delete");
  await see(page, "dialog", "Delete 10 VMs");
  await submit(page, "Delete");
  assert.deepEqual(blixard("list").match(/bulk-5\d?/g), ["bulk-55"]);
}

/** @param {Page} page */
export async function remedyIsAButton(page) {
  await visit(page, "vms/bulk-55");
  await unfold(page, "More");
  await press(page, "Delete");
  // The page would not offer to delete a VM that is protected already.
  blixard("set", "bulk-55", "protect=yes");
  await assert.rejects(submit(page, "Delete"), /VM bulk-55 is protected/);
  await press(page.getByRole("dialog"), "set protect=no");
  await see(page, "dialog", "set protect=no: accepted");
  await press(page.getByRole("dialog"), "Close");
  assert.doesNotMatch(blixard("cat", "vms/bulk-55/spec"), /protect=yes/);
}

/** @param {Page} page */
export async function filtersLiveInTheUrl(page) {
  await page.getByLabel("Filter").fill("state=runing");
  await see(page, ".notice", "did you mean 'running'");
  await page.getByLabel("Filter").fill("memory=128M tag=prod");
  await see(page, ".segments", "all1running1");
  await press(page, "Name");
  assert.equal(new URL(page.url()).hash, "#/vms?filter=memory=128M+tag=prod&sort=name");
  await page.reload();
  await see(page, ".segments", "all1running1");
  blixard("set", "bulk-1", "memory=128M", "tags=prod");
  await see(page, "tr", "bulk-1");
  await follow(page, "VMs");
  await see(page, "tr", "bulk-2");
}
