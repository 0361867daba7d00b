// Drives the dashboard of the empty node in $BLIXARD. tests/system/node/dashboard.rs starts the node and runs this.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { blixard, launchBrowser } from "./support.js";

/** @import { Locator, Page } from "playwright-core" */

/** Enough for a guest to boot under emulation on a busy host. */
const TEST_TIMEOUT_MS = 180_000;

const browser = await launchBrowser();
/** Uncaught exceptions and violations of the content security policy. @type {string[]} */
const pageErrors = [];

/** @param {Page | Locator} scope @param {string} name */
const press = (scope, name) => scope.getByRole("button", { name, exact: true }).first().click();

/** @param {Page} page @param {string} name */
const follow = (page, name) => page.getByRole("link", { name }).first().click();

/** @param {Page} page @param {string} label */
const field = (page, label) => page.getByRole("dialog").getByLabel(label, { exact: true });

/**
 * @param {Page} page
 * @param {string} selector
 * @param {string | RegExp} hasText
 */
const see = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

/** @param {Page} page */
async function logInOnce(page) {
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
async function createAndStartVm(page) {
  await follow(page, "VMs");
  await see(page, ".empty", "No VMs yet");
  await press(page, "New VM");
  await field(page, "name").fill("Web");
  await page.locator("select#field-image").selectOption("tiny");
  await field(page, "memory").fill("128M");
  await press(page, "Create");
  await see(page, "dialog [role=alert]", "invalid name 'Web'");
  await field(page, "name").fill("web");
  await see(page, "dialog code", "blixard new vms name=web image=tiny memory=128M");
  await page.keyboard.press("Enter");
  await press(page, "Start");
  await see(page, ".verbs code", "blixard write vms/1/ctl start");
  await see(page, ".page-header .badge", "running");
}

/** @param {Page} page */
async function editSendsOnlyChanges(page) {
  await press(page, "Edit");
  assert.equal(await field(page, "memory").inputValue(), "128M");
  await field(page, "cpus").fill("2");
  await see(page, "dialog code", "blixard write vms/1/ctl 'set cpus=2'");
  await press(page, "Save");
  await see(page, ".fields", "next-start");
  await press(page, "Edit");
  await field(page, "cpus").fill("");
  await field(page, "memory").fill("");
  await field(page, "tags").fill("prod");
  await see(page, "dialog code", "'set cpus=1 tags=prod'");
  await press(page, "Save");
  await see(page, ".page-header .tag", "prod");
  assert.doesNotMatch(await page.locator(".verbs .row").first().textContent() ?? "", /Start|Cancel migration|Delete/);
}

/** @param {Page} page */
async function deleteSeveralVms(page) {
  await page.getByLabel("Filter").fill("bulk-5");
  await see(page, ".segments", "all11");
  await page.getByLabel("Select all").check();
  await page.getByLabel("Select bulk-55").uncheck();
  await press(page, "Delete");
  await see(page, "dialog", "Delete 10 VMs");
  await press(page.getByRole("dialog"), "Delete");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.deepEqual(blixard("list").match(/bulk-5\d?/g), ["bulk-55"]);
}

/** @param {Page} page */
async function createInOwnPoolAndAudit(page) {
  await follow(page, "Pools");
  await press(page, "New pool");
  await field(page, "name").fill("back");
  await field(page, "network").fill("10.77.0.0/24");
  await press(page, "Create");
  await see(page, "tr", "10.77.0.1");
  await follow(page, "Users");
  await see(page, "tr", "admin");

  await follow(page, "VMs");
  await press(page, "New VM");
  await field(page, "name").fill("db");
  await page.locator("select#field-image").selectOption("uploaded");
  await page.locator("select#field-pool").selectOption("back");
  await field(page, "userdata").fill("#cloud-config\na: b: c");
  await press(page, "Create");
  await see(page, "dialog [role=alert]", "line 2");
  await field(page, "userdata").fill("#!/bin/sh\ntrue");
  await press(page, "Create");
  await see(page, ".page-header", "10.77.0.");
  assert.equal(blixard("cat", "vms/db/userdata"), "#!/bin/sh\ntrue");
  await page.getByText("More", { exact: true }).click();
  await press(page, "Delete");
  await press(page.getByRole("dialog"), "Delete");
  await see(page, "h1", "Virtual machines");

  await follow(page, "Audit");
  await see(page, "tr", /root.*done.*ipam\/new name=back/);
}

/** @param {Page} page */
async function seeChangesFromTheShell(page) {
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
async function resumeAfterLostConnection(page) {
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
async function jobOutputStaysText(page) {
  await follow(page, "Jobs");
  await press(page, "New job");
  await field(page, "cmd").fill("printf '<img src=x><b>bold</b> \\033[31mred \\342\\200\\256end\\n'\nsleep 600");
  const shellLine = await page.locator("dialog code").innerText();
  await press(page, "Run");
  await see(page, ".output", "<img src=x><b>bold</b> \\x1b[31mred \\u{202e}end");
  assert.equal(await page.locator("main img, main b").count(), 0);
  await press(page, "Cancel");
  await press(page.getByRole("dialog"), "Cancel");
  await see(page, ".page-header .badge", "cancelled");

  execSync(shellLine);
  assert.equal(blixard("cat", "jobs/2/spec"), blixard("cat", "jobs/1/spec"));
  blixard("write", "jobs/2/ctl", "cancel");
  await follow(page, "Jobs");
  await see(page, ".timeline", "<img src=x>");
}

/** @param {Page} page */
async function uploadImage(page) {
  const buffer = Buffer.concat([Buffer.alloc(64 * 1024), randomBytes(1024 * 1024)]);
  await follow(page, "Images");
  await press(page, "Import image");
  await field(page, "Image file").setInputFiles({ name: "disk.raw", mimeType: "application/octet-stream", buffer });
  await field(page, "name").fill("uploaded");
  await press(page, "Import");
  await see(page, "tr", createHash("sha256").update(buffer).digest("hex").slice(0, 12));
}

/** @param {Page} page */
async function attachVolumeAndUseTheScreen(page) {
  await follow(page, "Volumes");
  await press(page, "New volume");
  await field(page, "name").fill("data");
  await field(page, "size").fill("8M");
  await press(page, "Create");
  await see(page, "tr", /data.*ready/);
  blixard("launch", "tiny", "desk", "memory=128M", "display=vnc");
  await page.goto(new URL("#/vms/desk/screen", page.url()).href);
  await page.locator(".screen canvas[width='720']").waitFor();
  await page.locator("summary", { hasText: "More" }).click();
  await press(page, "Attach");
  await page.locator("select#field-volume").selectOption("data");
  await press(page.getByRole("dialog"), "Attach");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.match(blixard("cat", "vms/desk/status"), /^volumes data$/m);

  // The guest fills the VGA text buffer with the typed character. As an attribute, a comma means a green background.
  const paint = `read key; yes $key | tr -d "\\n" | head -c 4000 | dd of=/dev/mem bs=4096 seek=184 conv=notrunc`;
  blixard("exec", "-n", "desk", "--", "sh", "-c", `setsid sh -c '${paint}' </dev/tty1 >/dev/tty1 2>&1 &`);
  await page.locator(".screen canvas").click();
  await page.keyboard.type(",\n", { delay: 50 });
  await page.waitForFunction(() => {
    const [red, green] = document.querySelector("canvas")?.getContext("2d")?.getImageData(0, 0, 1, 1).data ?? [];
    return red < 50 && green > 150;
  });
  await page.keyboard.press("Control+]");
  await page.locator("main:focus").waitFor();
  await press(page, "Full screen");
  await page.locator(".screen :fullscreen").waitFor();
  await page.evaluate(() => document.exitFullscreen());
  blixard("kill", "desk");
}

/** @param {Page} page */
async function runBackupPlan(page) {
  await follow(page, "Storage");
  await see(page, "tr", /local.*dir/);
  await follow(page, "Backups");
  await press(page, "New plan");
  await field(page, "name").fill("nightly");
  await field(page, "dir").fill("/no/such/directory");
  await field(page, "tag").fill("prod");
  await press(page, "Create");
  await follow(page, "nightly");
  await press(page, "Run");
  await see(page, ".page-header .badge", "failed");
  const dir = mkdtempSync(`${tmpdir()}/backups`);
  process.on("exit", () => rmSync(dir, { recursive: true }));
  blixard("plan", "set", "nightly", `dir=${dir}`);
  await press(page, "Run");
  await see(page, "td summary", "web@");
  await see(page, ".page-header .badge", "ok");
}

/** @param {Page} page */
async function typeAtTheConsole(page) {
  await follow(page, "Overview");
  await follow(page, "web");
  await page.getByRole("img", { name: "Memory over time" }).locator("canvas").waitFor();
  blixard("cat", "vms/web/ready");
  await follow(page, "Console");
  await page.locator(".xterm.focus").waitFor();
  // xterm.js sets a 24-bit colour with an inline style, which must pass the content security policy.
  await page.keyboard.type("printf '\\e[38;2;1;200;3m%s\\n' is$((6*7))\n");
  await see(page, ".xterm-rows span[style*='rgb(1, 200, 3)']", "is42");
  await page.keyboard.press("Control+]");
  await page.locator("main:focus").waitFor();
}

/** @param {Page} page */
async function offersFollowRights(page) {
  blixard("new", "users", "name=vic", "role=viewer");
  await press(page, "Log out");
  await page.getByLabel("token").fill(blixard("token", "issue", "vic"));
  await press(page, "Log in");
  await see(page, "[aria-label='Serial console'] [role=alert]", /permission/);
  assert.equal(await page.locator(".verbs button").count(), 0);

  blixard("set", "web", "users=vic");
  blixard("user", "set", "vic", "within=vms/web");
  await page.reload();
  await see(page, ".verbs button", "Stop");
  assert.deepEqual(await page.locator(".verbs button").allTextContents(), ["Stop", "Restart", "Pause", "Kill"]);
  await follow(page, "VMs");
  await see(page, "tr", "web");
  assert.equal(await page.locator("tbody tr").count(), 1);
  blixard("pause", "web");
  await see(page, "tr", "paused");
  blixard("rm", "users/vic");
  await see(page, ".login", "Your session has ended");
}

// The guest boots during the steps between its start and the console.
const STEPS = [
  logInOnce,
  createAndStartVm,
  editSendsOnlyChanges,
  seeChangesFromTheShell,
  resumeAfterLostConnection,
  deleteSeveralVms,
  jobOutputStaysText,
  uploadImage,
  createInOwnPoolAndAudit,
  attachVolumeAndUseTheScreen,
  runBackupPlan,
  typeAtTheConsole,
  offersFollowRights,
];

const tab = await browser.newPage();
tab.setDefaultTimeout(TEST_TIMEOUT_MS);
tab.on("pageerror", (error) => pageErrors.push(error.stack ?? error.message));
await tab.addInitScript(() => addEventListener("securitypolicyviolation", ({ violatedDirective, sourceFile }) => {
  throw new Error(`${sourceFile} violates ${violatedDirective}`);
}));
try {
  for (const step of STEPS) {
    console.log(step.name);
    await step(tab);
    assert.deepEqual(pageErrors, []);
  }
} catch (error) {
  console.log(`${tab.url()} shows:\n${await tab.locator("body").innerText()}`, pageErrors);
  throw error;
} finally {
  await browser.close();
}
