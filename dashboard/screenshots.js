// node screenshots.js DIRECTORY MINUTES: gives the empty cluster in $BLIXARD work to do, and takes the screenshots of
// the manual. tests/tools/screenshots starts the cluster and runs this.

import { setTimeout as sleep } from "node:timers/promises";
import { field, press, visit } from "./test/page.js";
import { blixard, launchBrowser } from "./test/support.js";

const VMS = { "web-1": "alpha", "web-2": "beta", db: "gamma", cache: "alpha", runner: "beta" };
const JOBS = [
  ["default", "seq 200000 | sort -r | sha256sum; sleep 14"],
  ["builds", "tar c /usr/share/misc | gzip | wc -c; sleep 25"],
  ["reports", "for i in $(seq 18); do date; sleep 1; done"],
  ["builds", "du -sh /usr/bin; sleep 9"],
  ["default", "sleep 6; ls results"],
];
const GUEST_LOAD = `while sleep 3; do
  dd if=/dev/zero of=/dev/vda bs=64k count=$((RANDOM % 40)) conv=fsync
  dd if=/dev/vda bs=64k count=$((RANDOM % 20)) | md5sum
  ping -A -s 1200 -w 2 -c $((RANDOM % 40 + 1)) 10.42.0.1
done </dev/null >/dev/null 2>&1 &`;
const JOB_INTERVAL_MS = 8000;
const SETTLE_MS = 2000;

const SHOTS = /** @type {const} */ ([
  { name: "overview", path: "overview", colorScheme: "dark", awaited: "canvas" },
  { name: "vm", path: "vms/1", colorScheme: "light", awaited: "canvas" },
  { name: "new-vm", path: "vms", colorScheme: "dark", awaited: "tbody tr" },
  { name: "jobs", path: "jobs", colorScheme: "light", awaited: ".track i" },
]);

function startVms() {
  for (const [name, node] of Object.entries(VMS)) {
    blixard("new", "vms", `name=${name}`, `node=${node}`, "image=tiny", "memory=256M", "disk=2G", "check=agent");
    blixard("write", `vms/${name}/ctl`, "start");
  }
  blixard("new", "vms", "name=staging", "image=tiny");
  blixard("set", "web-1", "tags=prod", "publish=8080:80", "note=The front end of the shop.");
  blixard("cat", "vms/web-1/ready");
  blixard("exec", "web-1", "--", "setsid", "sh", "-c", GUEST_LOAD);
}

/** @param {number} until */
async function runJobs(until) {
  blixard("new", "queue", "name=builds", "running-max=1");
  for (let index = 0; Date.now() < until; index += 1) {
    await sleep(JOB_INTERVAL_MS);
    const [queue, command] = JOBS[index % JOBS.length];
    blixard("new", "jobs", `queue=${queue}`, `cmd=${command}`, "in=none");
  }
}

/** @param {import("playwright-core").Page} page */
async function fillInNewVm(page) {
  await press(page, "New VM");
  await field(page, "image").selectOption("debian-13");
  await field(page, "name").fill("wiki");
}

const [directory, minutes] = process.argv.slice(2);
const end = Date.now() + Number(minutes) * 60_000;
startVms();
await runJobs(end);
blixard("write", "--wait", "vms/db/ctl", "snapshot name=nightly");

const browser = await launchBrowser();
try {
  for (const { name, path, colorScheme, awaited } of SHOTS) {
    const page = await browser.newPage({ viewport: { width: 1440, height: 880 }, deviceScaleFactor: 1.5, colorScheme });
    await page.goto(blixard("dashboard"));
    await page.locator(".frame").waitFor();
    await visit(page, path);
    await page.locator(awaited).first().waitFor();
    if (name === "new-vm") await fillInNewVm(page);
    await sleep(SETTLE_MS);
    await page.screenshot({ path: `${directory}/${name}.png` });
    await page.close();
  }
} finally {
  await browser.close();
}
