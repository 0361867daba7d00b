// Logging in, and what each role is offered.

import assert from "node:assert/strict";
import { field, follow, press, see, switchUser } from "../page.js";
import { blixard } from "../support.js";
import { inspect } from "./appearance.js";

/** @import { Page } from "playwright-core" */

/** @param {Page} page */
export async function logInOnce(page) {
  const url = blixard("dashboard");
  await page.goto(url);
  await see(page, ".stat", "1 of 1 node up");
  assert(!page.url().includes("login"));
  assert.equal(await page.evaluate(() => document.cookie), "");
  await page.goto(url);
  await see(page, ".login [role=alert]", /./);
  await follow(page, "Continue with your earlier session");
}

/** @param {Page} page */
export async function offersFollowRights(page) {
  blixard("new", "users", "name=vic", "role=viewer");
  await switchUser(page, "vic");
  await see(page, "[aria-label='Serial console'] [role=alert]", /permission/);
  assert.equal(await page.locator(".verbs button").count(), 0);

  blixard("set", "web", "users=vic");
  blixard("user", "set", "vic", "within=vms/web");
  await page.reload();
  await see(page, ".verbs button", "Stop");
  const offered = await page.locator(".verbs button").allTextContents();
  assert.deepEqual(offered, ["Stop", "Restart", "Pause", "Suspend", "Snapshot", "Kill"]);
  await follow(page, "VMs");
  await see(page, "tr", "web");
  assert.equal(await page.locator("tbody tr").count(), 1);
  blixard("pause", "web");
  await see(page, "tr", "paused");
  blixard("rm", "users/vic");
  await see(page, ".login", "Your session has ended");
  assert.deepEqual(await inspect(page, "login"), []);
}

/** @param {Page} page */
export async function admitUserAndNode(page) {
  blixard("user", "create", "newcomer");
  await follow(page, "Users");
  await press(page.getByRole("region", { name: "newcomer" }), "Login link");
  await press(page.getByRole("dialog"), "Create link");
  const url = await page.locator("dialog code", { hasText: "http" }).innerText();
  await press(page, "Done");
  const other = await page.context().browser()?.newPage();
  assert(other);
  await other.goto(url);
  await see(other, ".account", "newcomer");
  await other.close();
  blixard("user", "delete", "newcomer");

  await follow(page, "Overview");
  await press(page, "Add node");
  await field(page, "role").selectOption("worker");
  await see(page, "dialog code", "blixard cluster invite --role worker");
  await press(page.getByRole("dialog"), "Invite");
  await see(page, "dialog code", /^blixard cluster join \S+ --advertise HOST$/);
  await press(page, "Done");
}
