// What the steps of the browser test do on a page.

import { blixard } from "./support.js";

/** @import { Locator, Page } from "playwright-core" */

/** @param {Page | Locator} scope @param {string} name */
export const press = (scope, name) => scope.getByRole("button", { name, exact: true }).first().click();

/** @param {Page | Locator} scope @param {string} name */
export const follow = (scope, name) => scope.getByRole("link", { name }).first().click();

/** @param {Page} page @param {string} name */
export const openTab = (page, name) => follow(page.locator(".tabs"), name);

/** @param {Page} page @param {string} path */
export const visit = (page, path) => page.goto(new URL(`#/${path}`, page.url()).href);

/** @param {Page} page @param {string} attribute */
export const field = (page, attribute) => page.locator(`dialog #field-${attribute}`);

/** A row of a table or a list. @param {Page} page @param {string | RegExp} hasText */
export const row = (page, hasText) => page.locator("tr, .items li", { hasText });

/** Opens a menu, or a subject of a form. @param {Page} page @param {string} title */
export const unfold = (page, title) => page.locator("summary").getByText(title, { exact: true }).click();

/**
 * @param {Page} page
 * @param {string} selector
 * @param {string | RegExp} hasText
 */
export const see = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

/** @param {Page} page @param {Fields} values */
export async function fill(page, values) {
  for (const [attribute, value] of Object.entries(values)) await field(page, attribute).fill(value);
}

/** Sends the open form, and fails at once if it is refused. @param {Page} page @param {string} label */
export async function submit(page, label) {
  await press(page.getByRole("dialog"), label);
  await page.locator("body:not(:has(dialog)), dialog footer [role=alert]").waitFor();
  const [refusal] = await page.locator("dialog footer [role=alert]").allTextContents();
  if (refusal) throw new Error(refusal);
}

/** A step must not take an earlier step's announcement for its own. @param {Page} page */
export async function dismissAnnouncements(page) {
  const buttons = page.locator(".announcement button");
  while (await buttons.count() > 0) await buttons.evaluateAll(([first]) => first?.dispatchEvent(new Event("click")));
}

/** @param {Page} page @param {string} user */
export async function switchUser(page, user) {
  await press(page, "Log out");
  await page.getByLabel("token").fill(blixard("token", "issue", user));
  await page.keyboard.press("Enter");
  await see(page, ".account", user);
}
