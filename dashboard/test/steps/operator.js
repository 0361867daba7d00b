// An operator's work, from a new VM to its restore. She uses only the pages.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { field, fill, follow, openTab, press, row, see, submit, switchUser, unfold } from "../page.js";
import { blixard } from "../support.js";

/** @import { Page } from "playwright-core" */

/** Prints what the volume starts with. */
const READ_VOLUME = "echo has-$(head -c 5 /dev/vdb)";

/**
 * @param {Page} page
 * @param {string} command
 * @param {string} output it must not occur in the command, which the terminal echoes
 */
async function runInShell(page, command, output) {
  await openTab(page, "Shell");
  await page.locator(".xterm", { has: page.locator(".xterm-rows", { hasText: "#" }) }).click();
  await page.keyboard.type(`${command}\n`);
  await see(page, ".xterm-rows", output);
}

/** @param {Page} page */
export async function launchWithinQuota(page) {
  await switchUser(page, "ann");
  await follow(page, "VMs");
  await press(page, "New VM");
  await field(page, "image").selectOption("tiny");
  await unfold(page, "Tags and note");
  await fill(page, { name: "shop", disk: "16M", tags: "prod", note: "<b>Ann's</b> shop" });
  await assert.rejects(submit(page, "Launch"), /quota/);
  await fill(page, { memory: "128M" });
  await submit(page, "Launch");
  await see(page, "[aria-label=About]", /<b>Ann's<\/b> shop.*The guest answers/);
}

/** @param {Page} page */
export async function addVolume(page) {
  await openTab(page, "Hardware");
  await press(page, "Add volume");
  await fill(page, { name: "orders", size: "8M" });
  await submit(page, "Add");
  await follow(page, "Volumes");
  await follow(row(page, "orders"), "shop");
  await press(row(page, "orders"), "Detach");
  await field(page, "volume").selectOption("orders");
  await field(page, "force").check();
  assert.deepEqual(await field(page, "volume").locator("option").allTextContents(), ["Choose…", "orders"]);
  await press(page, "Close");
  const write = "until [ -b /dev/vdb ]; do sleep 1; done; echo first >/dev/vdb; sync";
  await runInShell(page, `${write}; ${READ_VOLUME}`, "has-first");
}

/** @param {Page} page */
export async function backUpAndRestore(page) {
  await openTab(page, "Backups");
  await press(page, "Back up now");
  await submit(page, "Back up");
  await see(page, "tr", "shop");
  await runInShell(page, `echo later >/dev/vdb; sync; ${READ_VOLUME}; exit`, "has-later");
  await see(page, "[aria-label=Shell]", "The shell has ended");

  // A backup follows its VM, and not the name.
  blixard("rename", "shop", "renamed");
  blixard("new", "vms", "name=shop", "image=tiny");
  await see(page, "h1", "renamed");
  await openTab(page, "Backups");
  await press(page, "Restore");
  await press(page, "In place");
  await submit(page, "Replace");
  await runInShell(page, READ_VOLUME, "has-first");
  blixard("delete", "shop");
  blixard("rename", "renamed", "shop");
  await see(page, "h1", "shop");
}

/** A guest's file is saved, and never shown as a page. @param {Page} page */
export async function browseFiles(page) {
  await openTab(page, "Backups");
  await press(page, "Browse files");
  await see(page, "dialog [role=alert]", "orders is in an unknown format");
  await press(page, "Close");

  const format = "mke2fs /dev/vda; mkdir /tmp/disk; mount -t ext4 /dev/vda /tmp/disk; mkdir /tmp/disk/site";
  const write = "echo '<script>' >'/tmp/disk/site/<b>.html'; umount /tmp/disk";
  blixard("exec", "shop", "--", "sh", "-ec", `${format}; ${write}`);
  blixard("snapshot", "create", "shop", "files");
  await openTab(page, "Snapshots");
  await press(row(page, "files"), "Browse files");
  await see(page, "dialog h2", "Snapshot files of shop");
  await follow(row(page, /^disk/), "disk");
  await follow(row(page, "site"), "site");
  const started = page.waitForEvent("download");
  await press(row(page, "<b>.html"), "Download");
  assert.equal(await readFile(await (await started).path(), "utf8"), "<script>\n");
  await follow(page.getByRole("dialog"), "<b>.html");
  await see(page, "dialog pre", "<script>");
  await follow(page.getByRole("navigation", { name: "Path" }), "disk");
  blixard("exec", "shop", "--", "mkdir", "/disk");
  await press(row(page, "site"), "Put back");
  await press(page, "Replace them");
  await see(page, "dialog [role=status]", "/disk/site is back in shop");
  assert.equal(blixard("exec", "shop", "--", "cat", "/disk/site/<b>.html"), "<script>");
  await press(page, "Close");
  blixard("snapshot", "delete", "shop", "files");
}

/** @param {Page} page */
export async function forkKeepsMemory(page) {
  await runInShell(page, "echo $((6 * 7)) >/tmp/note; echo wrote-$?", "wrote-0");
  await press(page, "Fork");
  await fill(page, { name: "twin" });
  await submit(page, "Fork");
  await see(page, "h1", "twin");
  await runInShell(page, "echo $(hostname)-$(cat /tmp/note)", "twin-42");
  await unfold(page, "More");
  await press(page, "Delete");
  await see(page, "dialog code", /blixard delete \S+ --force/);
  await submit(page, "Delete");
  assert.doesNotMatch(blixard("list"), /twin/);
}

/** @param {Page} page */
export async function editNetworkRules(page) {
  await follow(page, "VMs");
  await page.getByLabel("Filter").fill("owner=ann");
  await follow(page, "shop");
  await openTab(page, "Network");
  await press(page.getByRole("region", { name: "Outgoing" }), "Edit");
  await fill(page, { egress: "allowed.test" });
  await submit(page, "Save");
  // The node applies the rule some time after the write, so the guest keeps asking.
  const ask = "(trap '' HUP; while [ ! -e /quiet ]; do nslookup other.test; sleep 3; done >/dev/null 2>&1 &)";
  await runInShell(page, `${ask}; echo asking-$?`, "asking-0");
  await openTab(page, "Network");
  await press(row(page, "other.test"), "Allow");
  await see(page, "dialog code", " egress=allowed.test egress=other.test");
  await press(page, "Close");
  await runInShell(page, "touch /quiet; echo quiet-$?", "quiet-0");
}

/** @param {Page} page */
export async function restoreCopyFromBackupsPage(page) {
  await follow(page, "Backups");
  await see(page, "h1", "Backups");
  await press(row(page, "shop"), "Restore");
  assert.equal(await row(page, /^web/).count(), 0);
  // The fork has left a snapshot, so the node would refuse. The VM must not be stopped for nothing.
  await press(page, "In place");
  await assert.rejects(submit(page, "Replace"), /^Error: It has snapshots[^\n]*$/);
  await press(page, "As a copy");
  await submit(page, "Restore");
  await see(page, "h1", "shop-copy");
  await see(page, ".announcement", "volume 'orders' is restored as");
  await switchUser(page, "root");
}
