// Formats values for display.

import { parseSize } from "../tree/parse.js";

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const UNPRINTABLE = /(?![\n\t])[\p{Control}\p{Bidi_Control}\u2028\u2029]/gu;

/** Escapes the characters that could hide or reorder text. @param {string} text */
export function printable(text) {
  return text.replace(UNPRINTABLE, (character) => {
    const hex = character.charCodeAt(0).toString(16);
    return hex.length > 2 ? `\\u{${hex}}` : `\\x${hex.padStart(2, "0")}`;
  });
}

/** @param {number} value */
const rounded = (value) => Number(value.toFixed(value < 100 ? 1 : 0));

/** @param {number} value */
const twoDigits = (value) => String(value).padStart(2, "0");

/** @param {number} value */
export function bytes(value) {
  const power = Math.max(0, Math.floor(Math.log2(value) / 10));
  return `${rounded(value / 1024 ** power)} ${BYTE_UNITS[power]}`;
}

/** A size of the tree, such as `512M`. @param {string} text */
export const size = (text) => bytes(parseSize(text));

/** @param {number} value */
export const byteRate = (value) => `${bytes(value)}/s`;

/** @param {number} value */
export const percent = (value) => `${rounded(value)}%`;

/** @param {number} value */
export const count = (value) => String(value).replace(/\B(?=(\d{3})+$)/g, ",");

/** @param {number} value @param {string} noun */
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${rounded(ms / 1000)} s`;
  return ms < 3_600_000 ? `${rounded(ms / 60_000)} min` : `${rounded(ms / 3_600_000)} h`;
}

/** The local time of day. @param {string | number} time */
export function clock(time) {
  const date = new Date(time);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":");
}

/** The local date and time. @param {string | number} time */
export function dateTime(time) {
  const date = new Date(time);
  return `${date.getFullYear()}-${twoDigits(date.getMonth() + 1)}-${twoDigits(date.getDate())} ${clock(time)}`;
}

/** The local time, with the date unless it is today. @param {string | number} time */
export function shortTime(time) {
  return new Date(time).toDateString() === new Date().toDateString() ? clock(time) : dateTime(time);
}

/** @param {string} text */
export const capitalised = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {Fields} vm */
export const vmName = (vm) => vm.name || `VM ${vm.id}`;

/** The facts that are present, on one line. @param {(string | false | undefined)[]} facts */
export const joined = (...facts) => facts.filter(Boolean).join(" · ");

/** What sets a terminal's colours, cursor, modes and title. */
// eslint-disable-next-line no-control-regex
const TERMINAL_SEQUENCES = /\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(\x07|\x1b\\)|[ -/]*[0-~])|\r/g;

/** A terminal's output without its sequences. @param {string} text */
export const plainText = (text) => printable(text.replace(TERMINAL_SEQUENCES, ""));

/**
 * `later` without its longest beginning that is also the end of `earlier`.
 * @param {string} earlier
 * @param {string} later
 */
export function withoutOverlap(earlier, later) {
  // Knuth-Morris-Pratt, because a guest could choose output for which a plain search takes quadratic time.
  const fallback = new Uint32Array(later.length + 1);
  /** @param {number} matched @param {string} character */
  const advance = (matched, character) => {
    let length = matched;
    while (length > 0 && later[length] !== character) length = fallback[length];
    return later[length] === character ? length + 1 : 0;
  };
  for (let at = 1; at < later.length; at += 1) fallback[at + 1] = advance(fallback[at], later[at]);
  let overlap = 0;
  for (let at = Math.max(0, earlier.length - later.length); at < earlier.length; at += 1) {
    overlap = advance(overlap, earlier[at]);
  }
  return later.slice(overlap);
}
