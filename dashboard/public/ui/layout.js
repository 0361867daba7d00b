// The building blocks of pages.

import { isConnected } from "../live/connection.js";
import { el } from "./element.js";
import { bytes, dateTime } from "./format.js";
import { icon } from "./icons.js";

const BYTE_COUNT_FIELDS = ["memory-peak", "out", "err", "history-bytes"];

/**
 * A page has the path of its object in the tree.
 * @param {string} path
 * @param {Child[]} children
 */
export const link = (path, ...children) => el("a", { href: `#/${path}` }, ...children);

/** @param {string | undefined} name */
export const nodeLink = (name) => name && link(`nodes/${name}`, name);

/** @param {string | undefined} tags separated by commas */
export const tagList = (tags) => tags && el("span.row", tags.split(",").map((tag) =>
  el("a.tag", { href: `#/vms?filter=tag=${encodeURIComponent(tag)}` }, tag)));

/** A guest serves that page, so it gets no handle on this one. @param {string} url */
export const webLink = (url, text = url) => el("a", { href: url, target: "_blank", rel: "noopener noreferrer" }, text);

/**
 * @param {string} iconName
 * @param {string} label
 * @param {() => void} onClick
 */
export const button = (iconName, label, onClick) => el("button.button", { onClick }, icon(iconName), label);

/**
 * @param {string[]} labels
 * @param {string} chosen
 * @param {(label: string) => void} choose
 */
export function segments(labels, chosen, choose) {
  return el(".segments", labels.map((label) =>
    el("button", { type: "button", "aria-pressed": label === chosen, onClick: () => choose(label) }, label)));
}

/**
 * An entry of a list of things, such as a VM's disks.
 * @param {string} iconName
 * @param {Child} title
 * @param {Child} detail
 * @param {Child} [actions]
 */
export function item(iconName, title, detail, actions) {
  return el("li",
    icon(iconName),
    el(".text", el("strong.row", title), el(".muted", detail)),
    actions && el(".row.actions", actions),
  );
}

/** @param {Child[]} items @param {string} emptyText */
export const itemList = (items, emptyText) =>
  items.length > 0 ? el("ul.items", items) : el("p.prose.muted", emptyText);

/** @param {string} path */
export function navigate(path) {
  location.hash = `#/${path}`;
}

/** @param {{title: string, badges?: Child, subtitle?: Child}} heading @param {Child} [actions] */
export function pageHeader({ title, badges, subtitle }, actions) {
  return el("header.page-header",
    el(".heading", el(".row", el("h1", title), badges), el("p.muted", subtitle)),
    actions,
  );
}

/**
 * @param {string} title
 * @param {Child} body
 * @param {Child} [aside]
 */
export function card(title, body, aside) {
  return el("section.card", { "aria-label": title }, el("header", el("h2", title), aside), body);
}

/**
 * @param {string} iconName
 * @param {string} title
 * @param {string} advice
 * @param {Child} [action]
 */
export function emptyState(iconName, title, advice, action) {
  return el(".empty", icon(iconName), el("h3", title), el("p.muted", advice), action);
}

/** @param {Child} message @param {"bad" | "warn" | "busy"} tone */
export function notice(message, tone = "bad") {
  return message && el(`p.notice.${tone}`, { role: "alert" }, icon("alert"), el("span", message));
}

/**
 * Renders a resource's data and error. A lost connection has its own banner.
 * @template T
 * @param {Loaded<T>} loaded
 * @param {(data: T) => Child} view
 */
export function whenLoaded({ data, error }, view) {
  if (data !== undefined) return [isConnected.value && notice(error, "warn"), view(data)];
  return notice(error) ?? el("p.loading", { "aria-busy": true }, "Loading…");
}

/**
 * Like `whenLoaded`, for the status of a page's object.
 * @param {Loaded<Fields>} status
 * @param {string} parent
 * @param {(status: Fields) => Child} view
 */
export function objectPage(status, parent, view) {
  if (!status.isGone) return whenLoaded(status, view);
  return el(".card", emptyState("alert", "Not found", "It does not exist, or was deleted.", link(parent, "Go back")));
}

/**
 * The lines of a `status` file.
 * @param {Fields} fields
 * @param {string[]} omitted
 */
export function fieldList(fields, omitted = []) {
  /** @param {string} key @param {string} value */
  const shown = (key, value) => {
    if (key === "node") return nodeLink(value);
    if (BYTE_COUNT_FIELDS.includes(key)) return bytes(Number(value));
    return /^\d{4}-[\d-]+T[\d:.]+Z$/.test(value) ? dateTime(value) : value;
  };
  const entries = Object.entries(fields).filter(([key]) => !omitted.includes(key));
  return el("dl.fields", entries.map(([key, value]) => el("div", el("dt", key), el("dd", shown(key, value)))));
}
