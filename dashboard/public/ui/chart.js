// A time series chart of `usage` files, drawn by uPlot.

import { USAGE_INTERVAL_MS } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { useEffect, useRef, useState } from "../vendor/hooks.js";
import { el } from "./element.js";
import { byteRate, bytes, clock, percent } from "./format.js";
import { card } from "./layout.js";
import { theme, themeValue } from "./theme.js";

/** @import uPlot from "uplot" */
/** @typedef {{label: string, rows: Fields[], column: string}} Series */

const COLOURS = 6;
const SAMPLES_MIN = 7;
const SAMPLES_MAX = 360;
const POWERS_OF_TWO = Array.from({ length: 60 }, (_, power) => 2 ** power);
const TIME_STEPS_MS = [10, 30, 60, 120, 300, 600, 900, 1800].map((seconds) => seconds * 1000);

/** `floor` is the least height of the axis, so that noise does not look like load. */
const UNITS = {
  percent: { format: percent, floor: 10, axisPx: 52, steps: [2, 5, 10, 25, 50, 100, 200, 400, 800, 1600, 3200] },
  bytes: { format: bytes, floor: 1024, axisPx: 64, steps: POWERS_OF_TWO },
  rate: { format: byteRate, floor: 1024, axisPx: 72, steps: POWERS_OF_TWO },
};

/** @param {number} index */
const colourName = (index) => `series-${index % COLOURS}`;

/** @param {{title: string, unit: keyof UNITS, series: Series[], emptyText?: string}} props */
export function Chart({ title, unit, series, emptyText = "No samples yet" }) {
  const container = useRef(/** @type {HTMLElement | null} */ (null));
  const [plot, setPlot] = useState(/** @type {uPlot | undefined} */ (undefined));
  const [cursor, setCursor] = useState(/** @type {number | undefined} */ (undefined));
  const { times, columns } = align(series);
  const isEmpty = columns.flat().every((value) => value === null);

  useEffect(() => {
    const parent = container.current;
    if (!parent) return undefined;
    const mounted = mount(parent, options(unit, series.length, setCursor));
    void mounted.then(setPlot);
    return () => void mounted.then((old) => old.destroy());
  }, [useStore(theme), series.length, isEmpty]);
  useEffect(() => {
    if (plot?.series.length === series.length + 1) plot.setData([times, ...columns]);
  }, [plot, series]);

  const legend = series.map(({ label }, index) => {
    const value = columns[index].at(cursor ?? -1) ?? null;
    const swatch = el("i", { style: { background: `var(--${colourName(index)})` } });
    return el("span", swatch, label, el("b", value === null ? "–" : UNITS[unit].format(value)));
  });
  if (isEmpty) return card(title, el("p.chart.muted", emptyText));
  return card(title,
    [el(".chart", { ref: container, role: "img", "aria-label": `${title} over time` }), el(".legend", legend)],
    el("span.muted", cursor !== undefined && clock(times[cursor])),
  );
}

/**
 * Puts the series on one time axis, because each node samples at its own moments. A point takes the newest sample
 * before it; if that is too old, the line has a gap.
 * @param {Series[]} series
 */
function align(series) {
  const sampleTimes = series.map(({ rows }) => rows.map(({ time }) => Date.parse(time)));
  const end = Math.max(0, ...sampleTimes.map((own) => own.at(-1) ?? 0));
  const start = Math.min(end, ...sampleTimes.map((own) => own[0] ?? end));
  const length = Math.min(SAMPLES_MAX, Math.max(SAMPLES_MIN, Math.floor((end - start) / USAGE_INTERVAL_MS) + 1));
  const times = Array.from({ length }, (_, index) => end - (length - 1 - index) * USAGE_INTERVAL_MS);
  const jitterMs = USAGE_INTERVAL_MS / 10;
  const columns = series.map(({ rows, column }, index) => {
    const own = sampleTimes[index];
    let newest = -1;
    return times.map((time) => {
      while (own[newest + 1] <= time + jitterMs) newest += 1;
      const value = time - own[newest] < 1.5 * USAGE_INTERVAL_MS && rows[newest][column];
      return value ? Number(value) : null;
    });
  });
  return { times, columns };
}

/** @param {HTMLElement} parent @param {Omit<uPlot.Options, "width" | "height">} settings */
async function mount(parent, settings) {
  const { default: Plot } = await import("../vendor/uplot.js");
  const size = () => ({ width: parent.clientWidth, height: parent.clientHeight });
  const plot = new Plot({ ...settings, ...size() }, undefined, parent);
  const observer = new ResizeObserver(() => plot.setSize(size()));
  observer.observe(parent);
  plot.hooks.destroy = [() => observer.disconnect()];
  return plot;
}

/**
 * @param {keyof UNITS} unit
 * @param {number} seriesCount
 * @param {(index: number | undefined) => void} onCursor
 * @returns {Omit<uPlot.Options, "width" | "height">}
 */
function options(unit, seriesCount, onCursor) {
  const { format, floor, axisPx, steps } = UNITS[unit];
  const grid = { stroke: themeValue("grid"), width: 1 };
  const axis = { stroke: themeValue("muted"), font: `11px ${themeValue("sans")}`, ticks: { show: false }, grid };
  const colours = Array.from({ length: seriesCount }, (_, index) => themeValue(colourName(index)));
  const opacity = seriesCount > 2 ? "0d" : "22";
  /** @param {uPlot} _ @param {number[]} ticks */
  const timeLabels = (_, ticks) => {
    const needsSeconds = ticks.some((tick) => tick % 60_000 > 0);
    return ticks.map((tick) => (needsSeconds ? clock(tick) : clock(tick).slice(0, -3)));
  };
  return {
    legend: { show: false },
    padding: [8, 24, 0, 0],
    cursor: { y: false, drag: { x: false }, sync: { key: "page" } },
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)] },
    scales: { x: { time: false }, y: { range: (_plot, _min, max) => [0, Math.max(floor, 1.1 * max)] } },
    axes: [
      { ...axis, size: 24, space: 64, incrs: TIME_STEPS_MS, values: timeLabels },
      { ...axis, size: axisPx, space: 28, incrs: steps, values: (_, ticks) => ticks.map(format) },
    ],
    series: [{}, ...colours.map((stroke) => ({ stroke, fill: stroke + opacity, width: 1.5, points: { show: false } }))],
  };
}
