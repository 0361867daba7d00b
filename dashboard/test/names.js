// A VM's private name in Chromium, for tests/transcripts/cluster/names.sh. $ANN and $BOB are tokens.
// The site's cors= lists OTHER_VM.

import assert from "node:assert/strict";
import { launchBrowser } from "./support.js";

const SITE = "https://site.apps.example";
const OTHER_VM = "https://81-2.apps.example";
const DEEP_LINK = `${SITE}/a?b=c#/d?e=%20&port=1#f`;
const browser = await launchBrowser(
  "--host-resolver-rules=MAP *.apps.example 10.98.0.2, MAP admin.example 10.98.0.1",
  // A service worker needs it.
  "--ignore-certificate-errors",
);

/** @param {string | undefined} token */
async function logIn(token) {
  const page = await browser.newPage({ ignoreHTTPSErrors: true });
  page.setDefaultTimeout(120_000);
  await page.goto(DEEP_LINK, { waitUntil: "commit" });
  await page.getByLabel("Or paste a token").fill(token ?? "");
  await page.getByRole("button", { name: "Log in" }).click();
  return page;
}

/** Runs in a page. @param {string} url */
const ping = (url) => new Promise((resolve) => {
  const socket = new WebSocket(url.replace("https", "wss"));
  socket.onopen = () => socket.send("ping");
  socket.onmessage = (event) => resolve(event.data);
  socket.onerror = () => resolve("refused");
});

/** Runs in a page. @param {{ url: string, token?: string }} request */
const call = ({ url, token }) =>
  fetch(url, token ? { headers: { Authorization: `Bearer ${token}` } } : { credentials: "include" })
    .then((response) => response.text(), () => "refused");

/** Its worker passes every request on. @param {import("playwright-core").Page} page */
async function checkServiceWorker(page) {
  await page.goto(SITE);
  await page.evaluate(async () => {
    await navigator.serviceWorker.register("/worker.js");
    await navigator.serviceWorker.ready;
  });
  const isBack = async () => {
    await page.getByText("X-Blixard-User: ann").waitFor();
    assert.equal(page.url(), DEEP_LINK);
  };
  await page.context().clearCookies({ name: "__Host-blixard-pass" });
  await page.goto(DEEP_LINK, { waitUntil: "commit" });
  await isBack();

  await page.goto(OTHER_VM);
  await page.setContent(`<a href="${DEEP_LINK}">link</a><iframe src="${SITE}"></iframe>`);
  assert.equal(page.frames()[1]?.url(), "chrome-error://chromewebdata/");
  await page.getByRole("link").click();
  await isBack();
}

try {
  const ann = await logIn(process.env.ANN);
  await ann.waitForURL(DEEP_LINK);
  await ann.reload();
  assert.match(await ann.innerText("body"), /^Cookie: own=1; X-Forwarded-For: .* X-Blixard-User: ann;$/);
  assert.equal(await ann.evaluate(ping, SITE), "pong");

  await ann.goto(OTHER_VM);
  assert.doesNotMatch(await ann.innerText("body"), /blixard/i);
  assert.equal(await ann.evaluate(ping, SITE), "refused");
  const [framed] = await Promise.all([ann.waitForResponse(`${SITE}/`), ann.setContent(`<iframe src="${SITE}">`)]);
  assert.equal(framed.status(), 403);
  assert.match(await ann.evaluate(call, { url: SITE, token: process.env.ANN }), /X-Blixard-User: ann/);
  assert.equal(await ann.evaluate(call, { url: SITE }), "refused");
  await checkServiceWorker(ann);

  // A pass works for one name, and in one browser.
  const bob = await logIn(process.env.BOB);
  await bob.getByText("is not the name of a VM that you may use").waitFor();
  const cookies = (await ann.context().cookies(SITE)).filter(({ name }) => name.includes("blixard"));
  const pass = cookies.find(({ name }) => name.endsWith("pass"))?.value;
  assert.equal((await bob.goto(`${SITE}/.blixard/login?pass=${pass}`))?.status(), 403);
  await bob.context().addCookies(cookies.map((cookie) => ({ ...cookie, domain: "80-1.apps.example" })));
  await bob.goto("https://80-1.apps.example", { waitUntil: "commit" });
  await bob.getByText("is not the name of a VM that you may use").waitFor();

  await ann.goto("https://admin.example:5680");
  await ann.getByRole("button", { name: "Log out" }).click();
  await ann.getByLabel("Or paste a token").waitFor();
  await ann.goto(SITE, { waitUntil: "commit" });
  await ann.getByText("Log in to open site.apps.example.").waitFor();
} finally {
  await browser.close();
}
