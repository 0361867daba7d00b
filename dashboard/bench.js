// node bench.js URL: opens a login URL in a new browser, and prints the milliseconds until the overview has been
// painted with its nodes and VMs. The page then stays open until stdin closes, so that its idle cost can be measured.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { launchBrowser } from "./test/support.js";

/** Chromium keeps the CPUs busy for a while after its launch, which is no cost of the page. */
const BROWSER_STARTUP_MS = 3000;

/** Runs in the page. Node cards appear only once the list of VMs has been read. */
function reportFirstScreen() {
  new MutationObserver((_, observer) => {
    if (!document.querySelector(".node-card")) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => console.info(performance.now().toFixed(0))));
  }).observe(document, { childList: true, subtree: true });
}

const url = process.argv[2];
assert(url, "usage: node bench.js LOGIN-URL");
const browser = await launchBrowser();
try {
  const page = await browser.newPage();
  await page.addInitScript(reportFirstScreen);
  await sleep(BROWSER_STARTUP_MS);
  const [report] = await Promise.all([page.waitForEvent("console", (line) => line.type() === "info"), page.goto(url)]);
  console.log(report.text());
  await once(process.stdin.resume(), "end");
} finally {
  await browser.close();
}
