// The outcomes that the frame shows below the page, and how long each of them stays.

import { Store } from "../live/store.js";

const READING_MS_MIN = 8000;
/** A slow reader's pace. */
const READING_MS_PER_CHARACTER = 80;
/** More would leave too little of the page. Older ones wait until there is room. */
const SHOWN_MAX = 3;

/**
 * @typedef {object} Announcement
 * @property {string} title the task
 * @property {string} [outcome] follows the title
 * @property {string[]} details
 * @property {boolean} [isFailure]
 * @property {boolean} [isReplaceable] by the next announcement with its title
 * @property {number} time
 * @property {number} remainingMs how much longer it must be in view
 */

export const announcements = new Store(/** @type {Announcement[]} */ ([]));

/** @param {Announcement[]} all */
export const shownOf = (all) => all.slice(-SHOWN_MAX);

/** @param {Announcement} shown */
export const dismiss = (shown) => announcements.set(announcements.value.filter((other) => other !== shown));

/** @param {Omit<Announcement, "time" | "remainingMs">} content */
function add(content) {
  const readingMs = READING_MS_MIN + READING_MS_PER_CHARACTER * content.details.join("").length;
  // The user may have left long before the work failed, and nothing else on the page may show that.
  const added = { ...content, time: Date.now(), remainingMs: content.isFailure ? Infinity : readingMs };
  const others = announcements.value.filter(({ isReplaceable, title }) => !isReplaceable || title !== added.title);
  announcements.set([...others, added]);
  return added;
}

/** Replaces an earlier failure of the same task. @param {string} title @param {string[]} details */
export const announce = (title, details = [], isFailure = false) =>
  add({ title, details, isFailure, isReplaceable: isFailure });

/**
 * Nothing replaces this failure, because a form's title, such as "New VM", may stand for several tasks.
 * @param {string} title
 * @param {string[]} details
 */
export const announceFailureOfForm = (title, details) => add({ title, details, isFailure: true });

/** @param {string} title @param {Reply} reply */
export const announceReply = (title, { warnings }) => add({ title, outcome: "done", details: warnings });

/** @param {string[]} warnings */
export function announceWarnings(warnings) {
  if (warnings.length > 0) announce("Warning", warnings);
}

/** Counts time in which the user could read, and dismisses what has had enough of it. @param {number} ms */
export function spendReadingTime(ms) {
  const shown = shownOf(announcements.value);
  for (const announcement of announcements.value) {
    // One without details is not worth waiting for.
    if (shown.includes(announcement) || announcement.details.length === 0) announcement.remainingMs -= ms;
    if (announcement.remainingMs <= 0) dismiss(announcement);
  }
}
