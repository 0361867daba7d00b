// Light or dark: the system's setting, until the user chooses the other one.

import { Store } from "../live/store.js";

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");

export const theme = new Store("light");

export function restoreTheme() {
  const name = localStorage.getItem("theme") ?? systemTheme();
  document.documentElement.dataset.theme = name;
  theme.set(name);
}

export function toggleTheme() {
  const next = theme.value === "dark" ? "light" : "dark";
  if (next === systemTheme()) localStorage.removeItem("theme");
  else localStorage.setItem("theme", next);
  restoreTheme();
}

/** A variable of styles/theme.css, for drawing on a canvas. @param {string} name */
export const themeValue = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

prefersDark.addEventListener("change", restoreTheme);
