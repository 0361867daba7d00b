// How full the file systems in a guest are.

import { USAGE_INTERVAL_MS } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { el } from "../../ui/element.js";
import { bytes } from "../../ui/format.js";
import { usageBar } from "../../ui/gauges.js";
import { card } from "../../ui/layout.js";

/** @param {string} json @returns {{path: string, percent: number, size: number, used: number}[]} */
const parse = (json) => JSON.parse(json).file_systems ?? [];

/** @param {VmProps} props */
export function FileSystems({ object }) {
  // Only a file system that fills up or is freed causes an event.
  const { data: all = [] } = useFile(object, "json", parse, { everyMs: USAGE_INTERVAL_MS });
  if (all.length === 0) return null;
  return card("File systems", el(".meters", all.map(({ path, percent, size, used }) =>
    el(".meter",
      el("span.spread", el("code", path), el("span.muted", `${percent}%, ${bytes(used)} of ${bytes(size)}`)),
      usageBar(percent / 100),
    ))));
}
