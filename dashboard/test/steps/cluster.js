// An admin's pages: jobs, users, images, pools, plans, operations and nodes.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { closeSync, mkdtempSync, openSync, rmSync, writeSync } from "node:fs";
import { tmpdir } from "node:os";
import { field, fill, follow, press, row, see, submit, unfold, visit } from "../page.js";
import { blixard } from "../support.js";
import { inspect } from "./appearance.js";

/** @import { Page } from "playwright-core" */

/** @param {Page} page */
export async function jobOutputStaysText(page) {
  await follow(page, "Jobs");
  await press(page, "New job");
  await field(page, "cmd").fill("printf '<img src=x><b>bold</b> \\033[31mred \\342\\200\\256end\\n'\nsleep 600");
  const shellLine = await page.locator("dialog code").innerText();
  await press(page, "Run");
  await see(page, ".output", "<img src=x><b>bold</b> \\x1b[31mred \\u{202e}end");
  assert.equal(await page.locator("main img, main b").count(), 0);
  await press(page, "Cancel");
  await submit(page, "Cancel");
  await see(page, ".page-header .badge", "cancelled");

  execSync(shellLine);
  assert.equal(blixard("cat", "jobs/2/spec"), blixard("cat", "jobs/1/spec"));
  blixard("write", "jobs/2/ctl", "cancel");
  await follow(page, "Jobs");
  await see(page, ".timeline", "<img src=x>");
}

/** @param {Page} page */
export async function createUserWithQuota(page) {
  await follow(page, "Users");
  await press(page, "New user");
  await fill(page, { name: "ann" });
  await field(page, "role").selectOption("operator");
  await submit(page, "Create");
  await press(page.getByRole("region", { name: "ann" }), "Quota");
  await fill(page, { "memory-max": "512M", "vms-max": "5" });
  await submit(page, "Save");
  await see(page, "[aria-label=ann]", "0 B of 512 MiB");
}

/** @param {Page} page */
export async function disableUser(page) {
  const card = page.getByRole("region", { name: "ann" });
  await card.locator("summary").click();
  await press(card, "Disable");
  await submit(page, "Disable");
  await see(page, "[aria-label=ann] .badge", "disabled");
  await press(card, "Enable");
  await submit(page, "Enable");
  await card.getByRole("button", { name: "Enable" }).waitFor({ state: "detached" });
}

/** @param {Page} page */
export async function uploadImage(page) {
  const buffer = Buffer.concat([Buffer.alloc(64 * 1024), randomBytes(1024 * 1024)]);
  await follow(page, "Images");
  await press(page, "Import image");
  await press(page, "Container");
  await fill(page, { url: "redis:8", name: "cache" });
  await see(page, "dialog code", "blixard image import cache docker://redis:8");
  await press(page, "Upload");
  await page.getByLabel("Image file").setInputFiles({ name: "disk.raw", mimeType: "application/octet-stream", buffer });
  await field(page, "name").fill("uploaded");
  await submit(page, "Import");
  await see(page, "tr", createHash("sha256").update(buffer).digest("hex").slice(0, 12));
  await press(row(page, "uploaded"), "Share");
  await fill(page, { users: "ann" });
  await submit(page, "Save");
  await see(page, "tr", /uploaded.*ann/);
}

/** @param {Page} page */
export async function createInOwnPoolAndAudit(page) {
  await follow(page, "Pools");
  await press(page, "New pool");
  await field(page, "name").fill("back");
  await field(page, "network").fill("10.77.0.0/24");
  await submit(page, "Create");
  await see(page, "tr", "10.77.0.1");

  await follow(page, "VMs");
  await press(page, "New VM");
  await field(page, "name").fill("db");
  await field(page, "image").selectOption("uploaded");
  await unfold(page, "First boot");
  await unfold(page, "Network");
  await field(page, "start").uncheck();
  await field(page, "disk").fill("");
  await field(page, "pool").selectOption("back");
  await field(page, "userdata").fill("#cloud-config\na: b: c");
  await assert.rejects(submit(page, "Launch"), /line 2/);
  await field(page, "userdata").fill("#cloud-config\na: [");
  await assert.rejects(submit(page, "Launch"), /invalid userdata/);
  await field(page, "userdata").fill("#!/bin/sh\ntrue");
  await submit(page, "Launch");
  await see(page, ".page-header", "10.77.0.");
  assert.equal(blixard("cat", "vms/db/userdata"), "#!/bin/sh\ntrue");
  await unfold(page, "More");
  await press(page, "Delete");
  await submit(page, "Delete");
  await see(page, "h1", "Virtual machines");

  await follow(page, "Audit");
  await see(page, "tr", /root.*done.*ipam\/new name=back/);
}

/** @param {Page} page */
export async function clearVlan(page) {
  blixard("pool", "create", "lan", "network=10.78.0.0/24", "range=10.78.0.10-10.78.0.20", "bridge=br0", "vlan=7");
  await follow(page, "Pools");
  await press(row(page, "10.78.0.0"), "Edit");
  await unfold(page, "Attachment");
  await fill(page, { vlan: "" });
  await submit(page, "Save");
  assert.doesNotMatch(blixard("cat", "ipam/lan/status"), /vlan/);
  await press(row(page, "10.78.0.0"), "Delete");
  await submit(page, "Delete");
}

/** @param {Page} page */
export async function nameHostdev(page) {
  await follow(page, "Devices");
  await press(page, "New hostdev");
  await fill(page, { name: "zigbee", usb: "10c4:ea60" });
  await field(page, "node").selectOption(JSON.parse(blixard("cat", "nodes/json"))[0].name);
  await submit(page, "Create");
  await see(page, "tr", /zigbee.*usb=10c4:ea60 free.*admins only/);
  blixard("new", "vms", "name=home", "image=tiny", "memory=64M");
  await visit(page, "vms/home/hardware");
  await press(page, "Choose devices");
  await fill(page, { hostdev: "zigbee" });
  await submit(page, "Save");
  await see(page, ".items li", "zigbee");
  blixard("delete", "home");
}

/** @param {Page} page */
export async function runBackupPlan(page) {
  await follow(page, "Storage");
  await see(page, "tr", /local.*dir/);
  await follow(page, "Backups");
  await press(page, "New plan");
  await field(page, "name").fill("nightly");
  await field(page, "dir").fill("/no/such/directory");
  await field(page, "tag").fill("prod");
  await submit(page, "Create");
  await follow(page, "nightly");
  await press(page, "Run");
  await see(page, ".page-header .badge", "failed");
  await see(page, ".announcement .failure", /Run: nightly.*\/no\/such/);
  await see(page, ".verbs code", "blixard plan run nightly");
  const dir = mkdtempSync(`${tmpdir()}/backups`);
  process.on("exit", () => rmSync(dir, { recursive: true }));
  blixard("plan", "set", "nightly", `dir=${dir}`);
  await press(page, "Run");
  await see(page, "tr", /web.*Restore/);
  await see(page, ".page-header .badge", "ok");
}

/** @param {Page} page */
export async function cancelOperation(page) {
  // The backup lasts for as long as this file is open.
  const save = openSync(`${process.env.MOUNT}/vms/shop/save`, "r+");
  writeSync(save, "start\n");
  await visit(page, "vms/shop");
  await see(page, "[aria-label='Running operations']", "Being backed up");
  assert.deepEqual(await inspect(page, "running operation"), []);
  await follow(page, "Operations");
  await press(row(page, /shop.*Being backed up/), "Cancel");
  await submit(page, "Cancel it");
  await see(page, "tr", /shop.*Being backed up.*cancelled/);
  closeSync(save);
}

/** @param {Page} page */
export async function forgetNamesItsLosses(page) {
  await follow(page, "leader");
  await see(page, ".page-header", "Node 1");
  await unfold(page, "More");
  await press(page, "Forget");
  await see(page, "dialog", /disks and snapshots are given up.*shop.*Volumes that are given up.*orders/);
  assert.deepEqual(await inspect(page, "Forget"), []);
  await press(page, "Close");
}
