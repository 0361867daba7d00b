// The dialog that lists, shows, downloads and puts back the files of a snapshot or a backup (docs/backups/dump.md).

import { messageOf, postForBlob, write } from "../tree/client.js";
import { quoteValue, shellLine } from "../tree/commands.js";
import { el } from "../ui/element.js";
import { bytes, count, dateTime, joined, printable } from "../ui/format.js";
import { button, item, itemList, notice } from "../ui/layout.js";
import { closeDialog, openDialog } from "../ui/overlays.js";
import { ShellLine } from "../ui/shell-line.js";
import { useLayoutEffect, useRef, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

const TYPE_BITS = 0o170000;
const DIRECTORY = 0o040000;
const REGULAR = 0o100000;
const ROWS_MAX = 1000;
const TEXT_BYTES_MAX = 256 * 1024;
/** The browser reads a download's data after the click has returned. */
const DOWNLOAD_URL_LIFE_MS = 60_000;

/**
 * @typedef {object} Entry
 * @property {string} name escaped, like all paths here
 * @property {number} mode
 * @property {number} size
 * @property {number} mtime
 * @property {string} [target]
 * @property {string} [problem]
 * @property {string[]} [problems_below]
 * @property {string} [warning]
 */

/**
 * @typedef {object} Browsed
 * @property {string} version such as `web/monday` or `web@TIME/PLAN`
 * @property {string} title
 * @property {string} [vm] the VM that its files can be put back into
 */

/** @typedef {{path: string, entries?: Entry[], text?: string}} Place a folder, or a text file */

/** @param {Browsed} browsed */
export const browseButton = (browsed) => button("folder", "Browse files", () => openDialog(BrowseDialog, browsed));

/** @param {string} escaped */
function unescaped(escaped) {
  try {
    return decodeURIComponent(escaped);
  } catch {
    // It is not UTF-8.
    return escaped;
  }
}

/** @param {string} lines @returns {Entry[]} */
const parseEntries = (lines) => lines.split("\n").filter(Boolean).map((line) => JSON.parse(line));

/** The data is never given a type that a browser would render. @param {Blob} data @param {string} name */
function saveAs(data, name) {
  const url = URL.createObjectURL(data.slice(0, data.size, "application/octet-stream"));
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_URL_LIFE_MS);
}

/** Undefined unless the data is text. @param {Blob} data */
async function textOf(data) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true }).decode(await data.arrayBuffer());
    return text.includes("\0") ? undefined : text;
  } catch {
    return undefined;
  }
}

/** A link within the dialog, which leaves the page's address alone. @param {string} label @param {() => void} open */
function inPlaceLink(label, open) {
  /** @param {Event} event */
  const onClick = (event) => {
    event.preventDefault();
    open();
  };
  return el("a", { href: location.hash, onClick }, label);
}

/** @param {string} path @param {(path: string) => void} open */
function breadcrumbs(path, open) {
  const names = path.split("/").filter(Boolean);
  const crumbs = names.map((name, index) => {
    const label = printable(unescaped(name));
    if (index === names.length - 1) return el("strong", label);
    return [inPlaceLink(label, () => open(`/${names.slice(0, index + 1).join("/")}`)), "/"];
  });
  return el("nav.row", { "aria-label": "Path" }, inPlaceLink("Top", () => open("/")), "/", crumbs);
}

/** @param {Browsed} props */
function BrowseDialog({ version, title, vm }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [requests] = useState(() => new AbortController());
  const [place, setPlace] = useState(/** @type {Place} */ ({ path: "/" }));
  const [filter, setFilter] = useState("");
  const [status, setStatus] = useState({ activity: "", error: "", result: "" });
  // The path that the user is being asked about.
  const [toPutBack, setToPutBack] = useState("");

  /** @param {string} kind @param {string} path */
  const line = (kind, path) => `${kind}=${quoteValue(version)} path=${quoteValue(path)}`;
  /** @param {string} kind @param {string} path */
  const ask = async (kind, path) => parseEntries(await write("dump", line(kind, path), requests.signal));
  /** @param {string} activity @param {() => Promise<string | void>} work returns what to say of its success */
  const run = async (activity, work) => {
    setStatus({ activity, error: "", result: "" });
    setToPutBack("");
    try {
      setStatus({ activity: "", error: "", result: (await work()) ?? "" });
    } catch (error) {
      setStatus({ activity: "", error: messageOf(error), result: "" });
    }
  };
  /** @param {string} path */
  const list = async (path) => {
    setPlace({ path, entries: await ask("list", path) });
    setFilter("");
  };
  /** @param {string} path */
  const open = (path) => run("Reading…", async () => {
    const [found] = await ask("stat", path);
    if ((found.mode & TYPE_BITS) === DIRECTORY) return list(found.name);
    const isSmall = found.size <= TEXT_BYTES_MAX;
    const text = isSmall ? await textOf(await postForBlob("dump", line("read", path), requests.signal)) : undefined;
    if (text === undefined) {
      throw new Error(`Only text of up to ${bytes(TEXT_BYTES_MAX)} is shown; download this file.`);
    }
    setPlace({ path, text });
    if (found.warning) throw new Error(found.warning);
  });
  /** @param {string} path */
  const download = (path) => run("Reading…", async () => {
    const [found] = await ask("stat", path);
    const name = unescaped(path.split("/").at(-1) ?? "") || "root";
    const isFolder = (found.mode & TYPE_BITS) === DIRECTORY;
    const request = isFolder ? `${line("tar", path)} partial=yes` : line("read", path);
    saveAs(await postForBlob("dump", request, requests.signal), isFolder ? `${name}.tar` : name);
    if (found.problems_below) throw new Error(`The archive is incomplete: ${found.problems_below.join("; ")}`);
    if (found.warning) throw new Error(`Check the download: ${found.warning}`);
  });
  /** @param {string} path */
  const putBack = (path) => run("Putting back…", async () => {
    const warnings = await write("dump", `${line("copy", path)} to=${quoteValue(vm ?? "")}`, requests.signal);
    return `${unescaped(path)} is back in ${vm}. ${warnings.trim().replaceAll("\n", "; ")}`;
  });

  useLayoutEffect(() => {
    dialog.current?.showModal();
    void run("Starting a reader…", () => list("/"));
    addEventListener("hashchange", closeDialog);
    return () => {
      removeEventListener("hashchange", closeDialog);
      requests.abort();
    };
  }, []);

  /** @param {string} path @param {string} suffix of the labels */
  const actions = (path, suffix) => [
    button("download", `Download${suffix}`, () => download(path)),
    // The root would take in every file of the system.
    vm && path !== "/" && button("restore", `Put back${suffix}`, () => setToPutBack(path)),
  ];
  /** @param {Entry} entry */
  const row = ({ name, mode, size, mtime, target, problem }) => {
    const path = `${place.path.replace(/\/$/, "")}/${name}`;
    const type = mode & TYPE_BITS;
    const modified = new Date(mtime * 1000);
    const detail = joined(type === REGULAR && bytes(size), target && `link to ${unescaped(target)}`,
      Number.isFinite(modified.getTime()) && dateTime(modified.toISOString()));
    const label = printable(unescaped(name));
    const hasContents = !problem && (type === DIRECTORY || type === REGULAR);
    return item(type === DIRECTORY ? "folder" : "file",
      hasContents || target ? inPlaceLink(label, () => open(path)) : label,
      printable(problem ?? detail), hasContents && actions(path, ""));
  };
  const shown = place.entries?.filter(({ name }) => unescaped(name).includes(filter));
  /** @param {{currentTarget: HTMLInputElement}} event */
  const onInput = ({ currentTarget }) => setFilter(currentTarget.value);
  const subject = unescaped(toPutBack || place.path);
  const target = toPutBack ? `${vm}:${subject.replace(/[^/]*$/, "")}` : ".";

  return el("dialog", { ref: dialog, "aria-label": "Browse files", onClose: closeDialog },
    el("form", { onSubmit: (/** @type {Event} */ event) => event.preventDefault() },
      el("h2", title),
      el(".stack", { inert: Boolean(status.activity) },
        breadcrumbs(place.path, open),
        el(".row",
          // Enter in the filter presses a form's first button.
          el("button", { hidden: true }),
          shown &&
            el("input", { type: "search", "aria-label": "Filter", placeholder: "Filter", value: filter, onInput }),
          shown && actions(place.path, " this folder"),
          place.text !== undefined && actions(place.path, " this file"),
        ),
        place.text !== undefined && el("pre.output", place.text),
        shown && itemList(shown.slice(0, ROWS_MAX).map(row), filter ? "No name matches." : "This folder is empty."),
        shown && shown.length > ROWS_MAX &&
          notice(`The filter finds the other ${count(shown.length - ROWS_MAX)}.`, "warn"),
      ),
      el("footer",
        h(ShellLine, { line: shellLine(["cp", "-r", `${version}:${subject}`, target]) }),
        status.error && notice(printable(status.error)),
        toPutBack && notice(`This replaces the files of the same names at ${printable(subject)} in ${vm}.`, "warn"),
        el(".row",
          el("span.muted", { role: "status" }, status.activity || printable(status.result)),
          toPutBack && button("", "Replace them", () => putBack(toPutBack)),
          el("button.button", { type: "button", onClick: () => dialog.current?.close() }, "Close"),
        ),
      ),
    ),
  );
}
