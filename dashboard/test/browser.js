// Drives the dashboard of the empty node in $BLIXARD, whose tree is mounted at $MOUNT.
// tests/system/node/dashboard.rs starts the node and runs this. With --all, it also takes the long steps.

import { runSteps } from "./run.js";
import * as appearance from "./steps/appearance.js";
import * as calls from "./steps/calls.js";
import * as cluster from "./steps/cluster.js";
import * as commands from "./steps/commands.js";
import * as containers from "./steps/containers.js";
import * as lists from "./steps/lists.js";
import * as operator from "./steps/operator.js";
import * as sessions from "./steps/sessions.js";
import * as vms from "./steps/vms.js";

// CI leaves these out. Most of them boot further guests, or need those guests.
const longSteps = [
  vms.createFromCatalogue,
  vms.attachVolumeAndUseTheScreen,
  vms.drivesTakeOnlyIsos,
  containers.failedLaunchLosesAndLeavesNothing,
  containers.editRows,
  containers.manageSecrets,
  cluster.runBackupPlan,
  operator.launchWithinQuota,
  operator.addVolume,
  operator.backUpAndRestore,
  operator.browseFiles,
  operator.forkKeepsMemory,
  operator.editNetworkRules,
  operator.restoreCopyFromBackupsPage,
  cluster.cancelOperation,
  calls.backupOutlastsItsPage,
  cluster.forgetNamesItsLosses,
  appearance.everyPageIsAccessibleAndFits,
  calls.waitingCallsLeaveThePageUsable,
  calls.stopSleepingVm,
];

await runSteps([
  sessions.logInOnce,
  vms.createAndStartVm,
  vms.editSendsOnlyChanges,
  vms.fileSystemsKeepClearOfTheBorder,
  lists.seeChangesFromTheShell,
  lists.resumeAfterLostConnection,
  lists.deleteSeveralVms,
  lists.filtersLiveInTheUrl,
  calls.lossIsAskedAboutAndRiskAccepted,
  lists.remedyIsAButton,
  cluster.jobOutputStaysText,
  cluster.createUserWithQuota,
  cluster.disableUser,
  cluster.uploadImage,
  cluster.createInOwnPoolAndAudit,
  cluster.clearVlan,
  cluster.nameHostdev,
  sessions.admitUserAndNode,
  commands.everyVerbHasItsCommand,
  commands.helpHasNoAttributeSyntax,
  commands.creationsRunInAShell,
  ...(process.argv.includes("--all") ? longSteps : []),
  vms.typeAtTheConsole,
  vms.publishedPortIsALink,
  vms.followAndFilterTheLog,
  vms.snapshotHasItsNote,
  sessions.offersFollowRights,
]);
