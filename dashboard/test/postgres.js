// Launches PostgreSQL from the form of the empty node in $BLIXARD. $BLIXARD_POSTGRES is the archive that
// tests/fixtures/make-postgres builds. tests/system/node/dashboard.rs starts the node and runs this.

import assert from "node:assert/strict";
import { field, fill, follow, press, see, submit, visit } from "./page.js";
import { runSteps } from "./run.js";
import { inspect } from "./steps/appearance.js";
import { addVariable, assertIsNowhere, control, importApp } from "./steps/containers.js";
import { logInOnce } from "./steps/sessions.js";
import { blixard } from "./support.js";

/** @import { Page } from "playwright-core" */

const PASSWORD = "it's a $ecret";
const DATA = "/var/lib/postgresql";

/** @param {Page} page @param {string} name */
async function openForm(page, name) {
  await follow(page, "VMs");
  await press(page, "New VM");
  await field(page, "image").selectOption("postgres");
  await fill(page, { name, memory: "384M" });
  assert.equal(await control(page, "Directory").inputValue(), DATA);
  // The guest reads all of a blank volume.
  await control(page, "Size").fill("256M");
}

/** @param {Page} page */
async function launchWithSecretAndVolume(page) {
  await openForm(page, "db");
  await addVariable(page, "TZ");
  await control(page, "Value").fill("UTC");
  await addVariable(page, "POSTGRES_PASSWORD", "New secret");
  await control(page, "Secret value").fill(PASSWORD);
  assert.deepEqual(await inspect(page, "postgres form"), []);
  await submit(page, "Launch");
  await see(page, ".page-header .badge", "running");

  blixard("cat", "vms/db/ready");
  // Only a connection from another address than the loopback needs the password.
  const query = `for _ in $(seq 150); do pg_isready -qh db.blixard && break; sleep 1; done
    psql -h db.blixard -U postgres -qAtc 'select 6 * 7'`;
  assert.equal(blixard("exec", "-n", "-e", `PGPASSWORD=${PASSWORD}`, "db", "--", "sh", "-c", query), "42");
  assert.match(blixard("exec", "-n", "db", "--", "cat", "/proc/mounts"), new RegExp(`^/dev/vd\\w ${DATA} ext4`, "m"));
  assert.match(blixard("cat", "vms/db/status"), /^volumes db-postgresql$/m);
  await assertIsNowhere(page, "$ecret");
  blixard("kill", "db");
}

/** @param {Page} page */
async function seeWhyItCrashed(page) {
  await openForm(page, "bare");
  await submit(page, "Launch");
  await see(page, ".notice", "the entry point exited with 2");
  await see(page, "[aria-label='Its last output']", "POSTGRES_PASSWORD: is needed for a new database");
  assert.deepEqual(await inspect(page, "postgres crash"), []);
}

/** @param {Page} page */
async function updateFailsAndGoesBack(page) {
  blixard("kill", "bare");
  importApp(`"Cmd": ["sleep", "1d"]`);
  blixard("launch", "app", "web", "memory=160M", "disk=200M", "restart=never");
  importApp(`"Cmd": ["sh", "-c", "echo no licence; exit 3"]`, "--update");
  await visit(page, `vms/${JSON.parse(blixard("cat", "vms/web/json")).id}`);
  await see(page, ".notice", "There is a newer version");
  await press(page, "Update");
  await assert.rejects(submit(page, "Update"), /exited with 3/);
  await page.keyboard.press("Escape");
  await see(page, "pre.output", "no licence");
  await press(page, "Go back");
  await submit(page, "Go back");
  await see(page, ".page-header .badge", "running");
  blixard("cat", "vms/web/ready");
  assert.match(blixard("cat", "vms/web/status"), /^newer-image app$/m);
}

blixard("image", "import", "postgres", String(process.env.BLIXARD_POSTGRES), "member=old");
await runSteps([logInOnce, launchWithSecretAndVolume, seeWhyItCrashed, updateFailsAndGoesBack]);
