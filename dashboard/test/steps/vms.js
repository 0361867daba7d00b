// Creating and editing VMs, and their consoles.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { field, fill, follow, openTab, press, row, see, submit, visit } from "../page.js";
import { blixard } from "../support.js";

/** @import { Page } from "playwright-core" */

/** @param {Page} page */
export async function createAndStartVm(page) {
  await follow(page, "VMs");
  await see(page, ".empty", "No VMs yet");
  await press(page, "New VM");
  await field(page, "ssh-key").waitFor({ state: "attached" });
  await field(page, "image").selectOption("tiny");
  await field(page, "ssh-key").waitFor({ state: "detached" });
  await page.getByRole("button", { name: "Medium" }).click();
  await see(page, "dialog code", "cpus=2 memory=4G disk=20G");
  await fill(page, { name: "Web", cpus: "", memory: "128M", disk: "8M" });
  await assert.rejects(submit(page, "Launch"), /invalid name 'Web'/);
  await field(page, "name").fill("web");
  await see(page, "dialog code", "blixard launch tiny web memory=128M");
  await page.keyboard.press("Enter");
  await see(page, ".page-header .badge", "running");
}

/** @param {Page} page */
export async function editSendsOnlyChanges(page) {
  await press(page, "Edit");
  assert.equal(await field(page, "memory").inputValue(), "128M");
  await field(page, "cpus").fill("2");
  await see(page, "dialog code", "blixard set web cpus=2");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
  assert.equal(await field(page, "cpus").inputValue(), "2");
  await submit(page, "Save");
  await see(page, ".notice", "Restart it to apply cpus=2");
  const warning = page.locator(".announcement > div", { hasText: "needs a restart" });
  await warning.waitFor();
  await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  const [main, bar] = [await page.locator("main").boundingBox(), await warning.boundingBox()];
  assert(main && bar && main.y + main.height <= bar.y + 1, "the announcement covers the page");
  // No reading time passes behind a form, so only the VM's status can end the warning.
  await press(page, "Edit");
  await field(page, "cpus").waitFor();
  blixard("set", "web", "cpus=1");
  await warning.waitFor({ state: "detached" });
  await field(page, "cpus").fill("");
  await field(page, "memory").fill("");
  await field(page, "tags").fill("prod");
  await see(page, "dialog code", "blixard set web cpus=1 tags=prod");
  await submit(page, "Save");
  await see(page, ".page-header .tag", "prod");
  assert.doesNotMatch(await page.locator(".verbs .row").first().textContent() ?? "", /Start|Cancel migration|Resume/);
}

/** @param {Page} page */
export async function snapshotHasItsNote(page) {
  await openTab(page, "Snapshots");
  await press(page.getByRole("region", { name: "Snapshots" }), "Snapshot");
  await fill(page, { name: "first" });
  await see(page, "dialog code", /^blixard snapshot create web first$/);
  await fill(page, { note: "Ann's <b>first</b>, as it was" });
  await submit(page, "Snapshot");
  await see(page, ".items .note", "Ann's <b>first</b>, as it was");
  blixard("cat", "vms/web/wait");
  blixard("snapshot", "delete", "web", "first");
  await openTab(page, "Console");
}

/** @param {Page} page */
export async function createFromCatalogue(page) {
  const mirror = createServer((_, response) => response.end(Buffer.alloc(1024 * 1024))).listen(0, "127.0.0.1").unref();
  await once(mirror, "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (mirror.address());
  blixard("write", "catalogue/ctl", `add name=blank url=http://127.0.0.1:${port}/blank.raw`);
  await follow(page, "VMs");
  await see(page, "h1", "Virtual machines");
  await press(page, "New VM");
  await field(page, "image").selectOption("blank");
  await fill(page, { name: "fresh", memory: "64M", disk: "" });
  await see(page, "dialog code", "blixard image import blank && blixard launch blank fresh");
  await submit(page, "Launch");
  await see(page, ".notice", "no bootable device");
  blixard("stop", "fresh");
  mirror.close();
}

/** @param {Page} page */
export async function attachVolumeAndUseTheScreen(page) {
  await follow(page, "Volumes");
  await press(page, "New volume");
  await field(page, "name").fill("data");
  await field(page, "size").fill("8M");
  await submit(page, "Create");
  await see(page, "tr", /data.*ready/);
  blixard("launch", "tiny", "desk", "memory=128M", "display=vnc");
  await visit(page, "vms/desk/hardware");
  await press(page, "Attach");
  await field(page, "volume").selectOption("data");
  await submit(page, "Attach");
  assert.match(blixard("cat", "vms/desk/status"), /^volumes data$/m);
  await openTab(page, "Screen");
  await page.locator(".screen canvas[width='720']").waitFor();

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
export async function drivesTakeOnlyIsos(page) {
  const input = Buffer.alloc(1024 * 1024);
  // The start of ISO 9660's first volume descriptor.
  input.write("\x01CD001\x01", 32 * 1024);
  execSync("blixard image import installer -", { input, stdio: "pipe" });
  await openTab(page, "Hardware");
  await press(page, "Add drive");
  await field(page, "cdrom").selectOption("installer");
  await submit(page, "Save");
  await press(page, "Insert");
  await see(page, "#field-image", /^Choose…installer$/);
  await press(page, "Close");
  await press(row(page, "installer"), "Eject");
  await submit(page, "Eject");
  await row(page, "installer").waitFor({ state: "detached" });
}

/** The guest mounts no disk, so the page is given a file system. @param {Page} page */
export async function fileSystemsKeepClearOfTheBorder(page) {
  const json = { file_systems: [{ path: "/data", percent: 50, size: 2048, used: 1024 }] };
  await page.route("**/tree/vms/*/json", (route) => route.fulfill({ json }));
  await openTab(page, "Status");
  await page.locator(".summary").waitFor({ state: "detached" });
  await openTab(page, "Summary");
  const card = page.getByRole("region", { name: "File systems" });
  const [path, title] = [await card.locator("code").boundingBox(), await card.locator("h2").boundingBox()];
  assert.equal(path?.x, title?.x);
  await page.unroute("**/tree/vms/*/json");
}

/** @param {Page} page */
export async function typeAtTheConsole(page) {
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
export async function publishedPortIsALink(page) {
  blixard("set", "web", "publish=18081:80");
  const addresses = page.waitForResponse("**/nodes/json");
  await openTab(page, "Network");
  await (await addresses).finished();
  const link = page.locator("a[href='http://vm-1.localhost:18081/']");
  await link.waitFor();

  blixard("user", "create", "stranger", "role=operator");
  blixard("set", "web", "owner=stranger");
  await link.waitFor({ state: "detached" });
  await see(page, "code.rule", "18081:80");
  blixard("set", "web", "owner=root");
  blixard("user", "delete", "stranger");
}

/** @param {Page} page */
export async function followAndFilterTheLog(page) {
  await openTab(page, "Logs");
  await see(page, "pre.output", /^Started at .*Linux version/s);
  blixard("exec", "web", "--", "sh", "-c", "echo '<b>new</b> line' >/dev/console");
  await see(page, "pre.output", "<b>new</b> line");
  await page.getByLabel("Times").check();
  await see(page, "pre.output > span", /^[\d-]+ [\d:]+ .*<b>new/);
  await page.getByLabel("Filter").fill("linux version");
  await page.locator("pre.output", { hasNotText: "Command line" }).waitFor();
  await openTab(page, "Console");
}
