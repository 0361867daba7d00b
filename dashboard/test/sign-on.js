// Single sign-on in Chromium, behind a TLS proxy. tests/system/node/sign_on.rs starts the node in $NODE_DIR.
// With --all, the provider also gives wrong answers, changes its key and stops.

import assert from "node:assert/strict";
import { execFile, execFileSync } from "node:child_process";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { ISSUER, TestProvider, newKey } from "./provider.js";
import { TestProxy } from "./proxy.js";
import { blixard, launchBrowser } from "./support.js";

/** @typedef {import("playwright-core").Page} Page */

const DASHBOARD = "https://admin.example";
const SITE = "https://site.apps.example:8443/a";
const LAPTOP = { env: { PATH: process.env.PATH, HOME: `${process.env.NODE_DIR}/home` } };
const provider = new TestProvider(`${DASHBOARD}/oidc/callback`);
const proxy = new TestProxy(`${process.env.NODE_DIR}/data/ca/node.pem`);
const browser = await launchBrowser("--host-resolver-rules=MAP *.example 127.0.0.1");

/** @param {string[]} words */
const onLaptop = (...words) => execFileSync("blixard", words, { ...LAPTOP, encoding: "utf8", stdio: "pipe" });
/** @param {Page} page */
const proceed = (page) => page.getByRole("button", { name: "Continue" }).click();
/** @param {Page} page */
const readMe = (page) => page.evaluate(async () => (await fetch("/tree/me")).text());

/** @param {string} url */
async function open(url) {
  const page = await browser.newPage({ ignoreHTTPSErrors: true });
  page.setDefaultTimeout(120_000);
  await page.goto(url);
  return page;
}

/** Logs in with a new browser. @param {string} subject */
async function signOn(subject, url = DASHBOARD) {
  const page = await open(url);
  await proceed(page);
  await page.fill("[name=login]", subject);
  await page.fill("[name=password]", "any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await proceed(page);
  return page;
}

/** @param {Page} page @param {string} user @param {string} role */
async function isIn(page, user, role) {
  await page.getByRole("button", { name: "Log out" }).waitFor();
  assert.match(await readMe(page), new RegExp(`^user ${user}$.*^role ${role}$`, "ms"));
}

/** @param {Page} page @param {RegExp} reason */
async function isRefused(page, reason) {
  await page.getByText(reason).waitFor();
  assert.match(await readMe(page), /^no permission/);
}

/** @param {Page} page @param {string[]} flags */
async function logInLaptop(page, ...flags) {
  const done = promisify(execFile)("blixard", ["login", "admin.example", ...flags], LAPTOP);
  assert(done.child.stderr);
  for await (const line of createInterface(done.child.stderr)) {
    if (!line.startsWith(DASHBOARD)) continue;
    await page.goto(line);
    await proceed(page);
    if (flags.includes("--paste")) done.child.stdin?.end(await page.getByLabel("Code").inputValue());
  }
  assert.match((await done).stdout, /^logged in as ann2? until/);
  assert.match(onLaptop("cat", "me"), /^user ann2?$/m);
}

async function refuseWrongAnswers() {
  provider.fault = { key: newKey() };
  const page = await signOn("1");
  await isRefused(page, /ID token.*signature/i);
  /** @type {[object, RegExp][]} */
  const cases = [
    [{ nonce: "other" }, /nonce/],
    [{ aud: "other" }, /must contain `blixard`/],
    [{ aud: ["blixard", "other"], azp: "other" }, /another audience/],
    [{ iss: "https://other.example" }, /invalid issuer/i],
    [{ exp: 1 }, /expired/],
  ];
  for (const [claims, reason] of cases) {
    provider.fault = { claims };
    await proceed(page);
    await isRefused(page, reason);
  }
  provider.fault = undefined;
  provider.server.prependListener("request", function changeState(request) {
    if (!request.url?.includes("state=")) return;
    request.url = request.url.replace("state=", "state=0");
    provider.server.off("request", changeState);
  });
  await proceed(page);
  await isRefused(page, /state does not match/);
  assert.doesNotMatch(blixard("cat", "users/list"), /ann/);
  await page.close();
}

async function useLoginsUntilTheGroupIsLost() {
  const ann = await signOn("1", `${DASHBOARD}/#/vms`);
  await isIn(ann, "ann", "operator");
  assert.equal(ann.url(), `${DASHBOARD}/#/vms`);
  await logInLaptop(ann, "--paste");
  await logInLaptop(ann);
  onLaptop("new", "vms", "name=site", "image=tiny", "http=80");
  const visitor = await signOn("1", SITE);
  await visitor.waitForURL(SITE);
  await visitor.getByText(/stopped|not running/).waitFor();

  await ann.goto(DASHBOARD);
  await isIn(ann, "ann", "operator");
  provider.accounts[1] = { preferred_username: "ann", groups: ["alumni"] };
  await isRefused(await signOn("1"), /no group that has a role.*alumni/);
  assert.match(await readMe(ann), /^no permission/);
  assert.throws(() => onLaptop("cat", "me"), /rejected this identity/);
  await visitor.reload();
  await visitor.getByText("Log in to open site.apps.example.").waitFor();
}

async function bindANamesakeAfterAKeyRotation() {
  proxy.keepsHost = false;
  provider.restartWithNewKey({ conformIdTokenClaims: false, features: { userinfo: { enabled: false } } });
  provider.accounts[2] = { email: "ann@example.org", groups: ["staff", "ops"] };
  const page = await signOn("2");
  await isRefused(page, /'ann' is or was in use.*subject=2/);
  blixard("users", "create", "ann2");
  blixard("users", "bind", "ann2", `issuer=${ISSUER}`, "subject=2");
  await proceed(page);
  await isIn(page, "ann2", "admin");
  assert((await page.context().cookies()).some(({ name, secure }) => name === "__Host-blixard-443" && secure));
  await logInLaptop(page);
  onLaptop("token", "issue");
  blixard("users", "unbind", "ann2");
  assert.doesNotMatch(blixard("cat", "users/ann2/tokens"), /valid/);
}

async function logInWithoutTheProvider() {
  provider.stop();
  const page = await open(DASHBOARD);
  await proceed(page);
  await isRefused(page, /provider is not available/);
  await page.getByLabel("Or paste a token").fill(blixard("token", "issue", "ann2"));
  await page.getByRole("button", { name: "Log in" }).click();
  await isIn(page, "ann2", "admin");
  await isIn(await open(blixard("dashboard")), "root", "admin");
}

try {
  blixard("write", "ctl", "set domain=apps.example");
  provider.accounts[1] = { preferred_username: "Ann", groups: ["developers"] };
  if (process.argv.includes("--all")) {
    await refuseWrongAnswers();
    await useLoginsUntilTheGroupIsLost();
    await bindANamesakeAfterAKeyRotation();
    await logInWithoutTheProvider();
  } else {
    await useLoginsUntilTheGroupIsLost();
  }
} catch (error) {
  for (const page of browser.contexts().flatMap((context) => context.pages())) {
    console.error(page.url(), await page.innerText("body"));
  }
  throw error;
} finally {
  await browser.close();
  provider.stop();
  proxy.server.close();
}
