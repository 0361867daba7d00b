// What the Logs tab keeps: the newest lines of a console, and the starts between them.

import { plainText } from "../../ui/format.js";

/** The node keeps a megabyte too. */
export const KEPT_CHARS_MAX = 1024 * 1024;
/** The filter searches all of them whenever output arrives. */
export const KEPT_ENTRIES_MAX = 50_000;
/** A longer line is broken, so that output without newlines can be dropped piece by piece too. */
export const LINE_CHARS_MAX = 8192;

/**
 * @typedef {object} Entry
 * @property {number} key it ascends
 * @property {number} time in milliseconds
 * @property {string} raw as the guest has printed it, with its newline
 * @property {string} text what is shown
 * @property {boolean} [isStart] the entry is no line, but a start of the VM
 */

/**
 * Extends the unfinished last line, or begins one.
 * @param {Entry[]} entries
 * @param {string} line
 * @param {number} time
 */
function pushLine(entries, line, time) {
  const last = entries.at(-1);
  let key = (last?.key ?? 0) + 1;
  let rest = line;
  let started = time;
  if (last && !last.isStart && !last.raw.endsWith("\n")) {
    entries.pop();
    [key, rest, started] = [last.key, last.raw + line, last.time];
  }
  for (; rest; key += 1, rest = rest.slice(LINE_CHARS_MAX)) {
    const raw = rest.slice(0, LINE_CHARS_MAX);
    entries.push({ key, time: started, raw, text: plainText(raw) });
  }
}

/** @param {Entry[]} entries @param {number} time */
function pushStart(entries, time) {
  entries.push({ key: (entries.at(-1)?.key ?? 0) + 1, time, raw: "", text: "", isStart: true });
}

/** @param {Entry[]} entries */
function newest(entries) {
  let first = entries.length;
  let chars = 0;
  while (first > 0 && entries.length - first < KEPT_ENTRIES_MAX) {
    chars += entries[first - 1].raw.length;
    if (chars > KEPT_CHARS_MAX) break;
    first -= 1;
  }
  return entries.slice(first);
}

/** Each line keeps its newline. @param {string} text */
const linesOf = (text) => text.match(/[^\n]*\n|[^\n]+/g)?.slice(-KEPT_ENTRIES_MAX) ?? [];

/**
 * The starts come from the VM's events, so a guest cannot forge one.
 * @param {string} timedLog
 * @param {TreeEvent[]} events
 */
export function pastEntries(timedLog, events) {
  const starts = events.filter(({ event }) => event === "starting").map(({ time }) => Date.parse(time));
  /** @type {Entry[]} */
  const entries = [];
  for (const line of linesOf(timedLog)) {
    const space = line.indexOf(" ");
    const time = Date.parse(line.slice(0, space));
    while (starts[0] <= time) pushStart(entries, Number(starts.shift()));
    pushLine(entries, line.slice(space + 1), time);
  }
  for (const time of starts) pushStart(entries, time);
  return newest(entries);
}

/** @param {Entry[]} entries @param {string} output @param {number} time */
export function withOutput(entries, output, time) {
  const extended = [...entries];
  for (const line of linesOf(output)) pushLine(extended, line, time);
  return newest(extended);
}

/** The lines that contain `filter`, each after its start. @param {Entry[]} entries @param {string} filter */
export function matching(entries, filter) {
  const wanted = filter.toLowerCase();
  const found = entries.filter(({ isStart, text }) => isStart || text.toLowerCase().includes(wanted));
  return found.filter(({ isStart }, index) => !isStart || (index + 1 < found.length && !found[index + 1].isStart));
}
