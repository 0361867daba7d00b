// Drives the dashboard of the empty node in $BLIXARD, whose tree is mounted at $MOUNT.
// tests/system/node/dashboard.rs starts the node and runs this.

import assert from "node:assert/strict";
import { dismissAnnouncements } from "./page.js";
import * as appearance from "./steps/appearance.js";
import * as calls from "./steps/calls.js";
import * as cluster from "./steps/cluster.js";
import * as lists from "./steps/lists.js";
import * as operator from "./steps/operator.js";
import * as sessions from "./steps/sessions.js";
import * as vms from "./steps/vms.js";
import { launchBrowser } from "./support.js";

/** Enough for a guest to boot under emulation on a busy host. */
const TEST_TIMEOUT_MS = 180_000;

const browser = await launchBrowser();
/** Uncaught exceptions and violations of the content security policy. @type {string[]} */
const pageErrors = [];

// Each step builds on what the earlier ones have left.
const STEPS = [
  sessions.logInOnce,
  vms.createAndStartVm,
  vms.editSendsOnlyChanges,
  lists.seeChangesFromTheShell,
  lists.resumeAfterLostConnection,
  lists.deleteSeveralVms,
  lists.filtersLiveInTheUrl,
  cluster.jobOutputStaysText,
  cluster.createUserWithQuota,
  cluster.uploadImage,
  cluster.createInOwnPoolAndAudit,
  cluster.clearVlan,
  cluster.nameHostdev,
  vms.createFromCatalogue,
  vms.attachVolumeAndUseTheScreen,
  vms.drivesTakeOnlyIsos,
  cluster.runBackupPlan,
  operator.launchWithinQuota,
  operator.addVolume,
  operator.backUpAndRestore,
  operator.forkKeepsMemory,
  operator.editNetworkRules,
  operator.restoreCopyFromBackupsPage,
  cluster.cancelOperation,
  calls.backupOutlastsItsPage,
  cluster.forgetNamesItsLosses,
  appearance.everyPageIsAccessibleAndFits,
  calls.waitingCallsLeaveThePageUsable,
  calls.stopSleepingVm,
  calls.verbsFallBackToCtl,
  vms.typeAtTheConsole,
  sessions.offersFollowRights,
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
    await dismissAnnouncements(tab);
    assert.deepEqual(pageErrors, []);
  }
} catch (error) {
  console.log(`${tab.url()} shows:\n${await tab.locator("body").innerText()}`, pageErrors);
  throw error;
} finally {
  await browser.close();
}
