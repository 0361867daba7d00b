// Figures and bars.

import { el } from "./element.js";
import { bytes } from "./format.js";
import { toneOf } from "./states.js";

const WARN_FRACTION = 0.8;
const BAD_FRACTION = 0.95;

/** A CSS length. @param {number} fraction */
export const share = (fraction) => `${100 * Math.min(1, Math.max(0, fraction || 0))}%`;

/**
 * @param {string} label
 * @param {Child} value
 * @param {Child} detail
 * @param {Child} [graphic]
 */
export function statTile(label, value, detail, graphic) {
  return el("section.card.stat", el("h2", label), el("strong", value), el("p.muted", detail), graphic);
}

/** How full something is. The caller shows the figures. @param {number} fraction */
export function usageBar(fraction) {
  const tone = fraction >= BAD_FRACTION ? "bad" : fraction >= WARN_FRACTION ? "warn" : "busy";
  return el(".bar", el(`span.${tone}`, { style: { width: share(fraction) } }));
}

/**
 * One segment for each state.
 * @param {Iterable<[string, number]>} counts
 * @param {(state: string) => string} tone
 */
export function stateBar(counts, tone = toneOf) {
  return el(".bar", [...counts].map(([state, count]) =>
    count > 0 && el(`span.${tone(state)}`, { title: `${count} ${state}`, style: { flexGrow: count } })));
}

/**
 * Without a total, the bar is indeterminate.
 * @param {string} label
 * @param {number} done
 * @param {number} total
 */
export function transferProgress(label, done, total) {
  const figures = done > 0 && [bytes(done), total > 0 && ` of ${bytes(total)}`];
  return el("label.transfer",
    el("span.spread", el("span", label), el("span.muted", figures)),
    el("progress", total > 0 ? { key: "known", value: done, max: total } : {}),
  );
}
