// node vendor.js [--check]: copies the pinned libraries and their licences from node_modules to public/vendor, or
// checks that the copies are current. The copies are committed, so building Blixard needs no Node.js.

import { buildSync } from "esbuild";
import assert from "node:assert/strict";
import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";

const PACKAGES = ["preact", "uplot", "@xterm/xterm", "@xterm/addon-fit", "@fontsource-variable/inter"];
const NOVNC_LICENCES = ["LICENSE.txt", "docs/LICENSE.MPL-2.0", "vendor/pako/LICENSE", "core/crypto/des.js"];
const DIRECTORY = new URL("public/vendor/", import.meta.url);

/** @typedef {[pattern: RegExp, replacement: string]} Patch */

/** An import map would be an inline script, which the content security policy forbids. @type {Patch[]} */
const HOOKS_PATCHES = [[/from"preact"/g, 'from"./preact.js"']];

/** The policy also forbids style attributes, and style elements without the page's nonce. @type {Patch[]} */
const XTERM_PATCHES = [
  [/[\w.]+\.createElement\("style"\)/g, 'Object.assign($&,{nonce:document.querySelector("[nonce]").nonce})'],
  [/\.setAttribute\("style",(`[^`]*`)\)/g, ".style.cssText=$1"],
];

/** @param {string} path */
const installed = (path) => readFileSync(new URL(`node_modules/${path}`, import.meta.url));

/** @param {string} path @param {Patch[]} patches */
function script(path, patches = []) {
  let text = installed(path).toString().replace(/^\/\/# sourceMappingURL=.*\n?/m, "");
  for (const [pattern, replacement] of patches) {
    assert(text.match(pattern), `${path} no longer contains ${pattern}`);
    text = text.replace(pattern, replacement);
  }
  return text;
}

/** A package that is published as many modules, as one. @param {string} name */
function bundle(name) {
  const { outputFiles } = buildSync({ entryPoints: [name], bundle: true, format: "esm", minify: true, write: false });
  return `// Built from the unchanged source in the npm package ${name}. See LICENSES.txt.\n${outputFiles[0].text}`;
}

/** @param {string} name */
function licence(name, paths = ["LICENSE"]) {
  const { version } = JSON.parse(installed(`${name}/package.json`).toString());
  // A source file has its licence in its first comment.
  const texts = paths.map((path) => installed(`${name}/${path}`).toString().split(/(?<=^ \*\/)$/m)[0].trim());
  return `== ${name} ${version} ==\n\n${texts.join("\n\n")}\n`;
}

const files = {
  "LICENSES.txt": [...PACKAGES.map((name) => licence(name)), licence("@novnc/novnc", NOVNC_LICENCES)].join("\n"),
  "novnc.js": bundle("@novnc/novnc"),
  "novnc.d.ts": "declare const RFB: new (parent: HTMLElement, socket: WebSocket) => VncViewer;\nexport default RFB;\n",
  "preact.js": script("preact/dist/preact.module.js"),
  "preact.d.ts": 'export * from "preact";\n',
  "hooks.js": script("preact/hooks/dist/hooks.module.js", HOOKS_PATCHES),
  "hooks.d.ts": 'export * from "preact/hooks";\n',
  "uplot.js": `${script("uplot/dist/uPlot.iife.min.js")}export default uPlot;\n`,
  "uplot.d.ts": 'export { default } from "uplot";\n',
  "uplot.css": installed("uplot/dist/uPlot.min.css"),
  "xterm.js": script("@xterm/xterm/lib/xterm.mjs", XTERM_PATCHES),
  "xterm.d.ts": 'export { Terminal } from "@xterm/xterm";\n',
  "xterm.css": installed("@xterm/xterm/css/xterm.css"),
  "xterm-fit.js": script("@xterm/addon-fit/lib/addon-fit.mjs"),
  "xterm-fit.d.ts": 'export { FitAddon } from "@xterm/addon-fit";\n',
  "inter.woff2": installed("@fontsource-variable/inter/files/inter-latin-wght-normal.woff2"),
};

if (process.argv.includes("--check")) {
  assert.deepEqual(readdirSync(DIRECTORY).sort(), Object.keys(files).sort());
  for (const [name, contents] of Object.entries(files)) {
    const isCurrent = readFileSync(new URL(name, DIRECTORY)).equals(Buffer.from(contents));
    assert(isCurrent, `public/vendor/${name} differs from its package: run 'node vendor.js'`);
  }
} else {
  rmSync(DIRECTORY, { recursive: true, force: true });
  mkdirSync(DIRECTORY);
  for (const [name, contents] of Object.entries(files)) writeFileSync(new URL(name, DIRECTORY), contents);
}
