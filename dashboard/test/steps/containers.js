// The form of a container, and secrets. No guest boots here; postgres.js runs one.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { field, fill, follow, press, row, see, submit, unfold } from "../page.js";
import { blixard } from "../support.js";
import { inspect } from "./appearance.js";

/** @import { Page } from "playwright-core" */

const MAKE_CONTAINER = fileURLToPath(new URL("../../../tests/fixtures/make-container", import.meta.url));
const SECRET = "hunter2";

/** Imports busybox as the image `app`. @param {string} config @param {string[]} options */
export function importApp(config, ...options) {
  const input = execFileSync(MAKE_CONTAINER, ["true", config], { maxBuffer: Infinity });
  execFileSync("blixard", ["image", "import", ...options, "app", "-"], { input, stdio: "pipe" });
}

/** The last control of the open form with this label. @param {Page} page @param {string} label */
export const control = (page, label) => page.locator(`dialog .entry [aria-label="${label}"]`).last();

/** @param {Page} page @param {string} name @param {string} kind */
export async function addVariable(page, name, kind = "Text") {
  await press(page, "Add variable");
  await control(page, "Variable").fill(name);
  await control(page, "Kind of value").selectOption({ label: kind });
}

/** @param {Page} page @param {string} value */
export async function assertIsNowhere(page, value) {
  const audit = await page.evaluate(async () => (await fetch("/tree/log", { method: "POST", body: "from=1" })).text());
  assert.match(audit, /value commit/);
  const texts = [await page.content(), audit, blixard("cat", "err"), blixard("export")];
  assert.deepEqual(texts.filter((text) => text.includes(value)), []);
}

/** @param {string} kind @returns {string[]} */
const names = (kind) => JSON.parse(blixard("cat", `${kind}/json`)).map((/** @type {Fields} */ { name }) => name);

/** @param {Page} page */
export async function failedLaunchLosesAndLeavesNothing(page) {
  const config = `"Cmd": ["sh"], "Volumes": {"/data": {}}, "ExposedPorts": {"80/tcp": {}, "53/udp": {}}`;
  importApp(config);
  blixard("volume", "create", "app-data", "size=8M");
  const before = [names("volumes"), names("secrets")];

  await follow(page, "VMs");
  await press(page, "New VM");
  await field(page, "image").selectOption("app");
  await fill(page, { name: "app", memory: "1" });
  await unfold(page, "First boot");
  await field(page, "start").uncheck();
  await unfold(page, "Container");
  await field(page, "argv").fill("sleep\n1d\n");
  await addVariable(page, "TOKEN", "New secret");
  await control(page, "Secret value").fill(SECRET);
  await addVariable(page, "KEY");
  await control(page, "Value").fill("a\n\nb");
  await page.keyboard.press("Enter");
  await page.keyboard.type("A");
  await control(page, "Value").fill("1");
  await page.keyboard.press("Enter");
  await control(page, "Host's port").fill("127.0.0.1:18080");
  await control(page, "Size").fill("8M");

  await assert.rejects(submit(page, "Launch"), /'app-data' already exists/);
  assert.deepEqual([names("volumes"), names("secrets")], before);
  await control(page, "Name of the new volume").fill("app-new");
  await assert.rejects(submit(page, "Launch"), /invalid memory[^\n]*$/);
  assert.deepEqual([names("volumes"), names("secrets")], before);
  await assertIsNowhere(page, SECRET);
  assert.deepEqual(await inspect(page, "container"), []);

  await fill(page, { memory: "128M" });
  await submit(page, "Launch");
  await see(page, "h1", "app");
  const spec = blixard("cat", "vms/app/spec");
  const words = ["env='A=1'", "env='KEY:=a\\n\\nb'", "secret=TOKEN:app-token", "argv='sleep\\n1d'", "app-new:/data"];
  assert.deepEqual(words.filter((word) => !spec.includes(word)), [], spec);
  assert.deepEqual(spec.match(/publish=\S+/g), ["publish=127.0.0.1:18080:80"]);
  assert.match(blixard("cat", "secrets/app-token/status"), /^state ready$/m);
}

/** @param {Page} page */
export async function editRows(page) {
  await press(page, "Edit");
  assert.equal(await control(page, "Value").inputValue(), "a\n\nb");
  await page.getByTitle("Remove this variable").first().click();
  await see(page, "dialog code", /^blixard set app env='KEY:=a\s+b'$/);
  await press(page, "Add mount");
  await control(page, "Directory").fill("/old");
  await control(page, "Volume").selectOption("app-data");
  await page.getByLabel("Read-only").last().check();
  await press(page.getByRole("dialog"), "Save");
  await press(page.getByRole("alertdialog"), "Go on");
  await see(page, ".announcement", "Edit: app – done");
  const words = blixard("cat", "vms/app/spec").match(/(env|mount)=\S+/g);
  assert.deepEqual(words, ["env='KEY:=a\\n\\nb'", "mount=app-new:/data", "mount=app-data:/old:ro"]);
}

/** @param {Page} page */
export async function manageSecrets(page) {
  await follow(page, "Secrets");
  await press(page, "New secret");
  await fill(page, { name: "app-token" });
  await page.getByLabel("Secret value").fill(SECRET);
  await assert.rejects(submit(page, "Create"), /exists/);
  assert.match(blixard("cat", "secrets/app-token/status"), /^version 1$/m);
  await fill(page, { name: "key" });
  await submit(page, "Create");
  await press(row(page, /^key/), "Set value");
  await press(page, "File");
  const file = { name: "key.pem", mimeType: "text/plain", buffer: Buffer.from(`${SECRET}\n`) };
  await page.getByLabel("File with the value").setInputFiles(file);
  await submit(page, "Save");
  await press(row(page, /^key/), "Edit");
  await fill(page, { hosts: "api.test" });
  await submit(page, "Save");
  await see(page, "tr", /^keyreadyapi\.testroot2/);
  await assertIsNowhere(page, SECRET);

  await press(row(page, "app-token"), "Delete");
  await assert.rejects(submit(page, "Delete"), /app/);
  blixard("delete", "--volumes", "app");
  await submit(page, "Delete");
  await row(page, "app-token").waitFor({ state: "detached" });
}
