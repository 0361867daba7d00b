// Starts Chromium and runs the `blixard` command, for the browser test, the benchmark and the screenshots.

import { execFileSync } from "node:child_process";
import { chromium } from "playwright-core";

/**
 * $CHROMIUM overrides the browser on the PATH. Playwright's own flags turn off its background networking.
 * @param {string[]} flags
 */
export function launchBrowser(...flags) {
  const executablePath = process.env.CHROMIUM ?? execFileSync("which", ["chromium"], { encoding: "utf8" }).trim();
  const args = ["--disable-gpu", "--disable-quic", "--no-proxy-server", "--font-render-hinting=none", ...flags];
  return chromium.launch({ executablePath, args });
}

/** Runs a command against the node in $BLIXARD, and returns its output. @param {string[]} words */
export const blixard = (...words) => execFileSync("blixard", words, { encoding: "utf8", stdio: "pipe" }).trim();
