// A VM's console output of all its starts, as plain text with a filter.

import { isConnected, isTabVisible } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { shellLine, vmWord } from "../../tree/commands.js";
import { el } from "../../ui/element.js";
import { count, dateTime } from "../../ui/format.js";
import { card, whenLoaded } from "../../ui/layout.js";
import { useScrollToEnd } from "../../ui/scroll-to-end.js";
import { ShellLine } from "../../ui/shell-line.js";
import { useEffect, useState } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";
import { matching } from "./log-entries.js";
import { readLog } from "./log-reader.js";

/** More would slow down typing in the filter. */
const LINES_SHOWN_MAX = 2000;
/** `asleep` is not among them, because a reader of the console would wake the VM. */
const STATES_WITH_CONSOLE = ["running", "paused", "stopping"];

/** @typedef {import("./log-entries.js").Entry} Entry */

/** @param {VmProps} props */
export function Logs({ object, vm }) {
  const [filter, setFilter] = useState("");
  // A reader of the console keeps the VM awake.
  const [wantsToFollow, setWantsToFollow] = useState(!vm.idle);
  const [hasTimes, setHasTimes] = useState(false);
  const [refreshes, setRefreshes] = useState(0);
  const [log, setLog] = useState(/** @type {import("./log-reader.js").Log} */ ({}));
  const hasConnection = useStore(isConnected);
  const isVisible = useStore(isTabVisible);
  const hasConsole = STATES_WITH_CONSOLE.includes(vm.state);
  const follows = wantsToFollow && hasConsole;
  // After a very short run, the state goes from starting to failed or stopped, and the log has grown.
  const phase = hasConsole ? "running" : vm.state;
  useEffect(() => (hasConnection && isVisible ? readLog(object, follows, setLog) : undefined),
    [object, follows, phase, vm.generation, vm.node, hasConnection, isVisible, refreshes]);

  const controls = el(".row.log-controls",
    el("input", {
      type: "search",
      value: filter,
      placeholder: "Filter lines",
      "aria-label": "Filter",
      autocapitalize: "off",
      onInput: (event) => setFilter(event.currentTarget.value),
    }),
    checkbox(vm.idle ? "Follow, and keep it awake" : "Follow", wantsToFollow, setWantsToFollow),
    checkbox("Times", hasTimes, setHasTimes),
    !log.isFollowing && el("button.button", { onClick: () => setRefreshes(refreshes + 1) }, "Refresh"),
    el("a", { href: `/tree/${object}/${hasTimes ? "timed-log" : "log"}`, download: `${vmWord(vm)}.log` }, "Download"),
  );
  const flags = [...(hasTimes ? ["--timestamps"] : []), ...(follows ? ["--follow"] : [])];
  return [
    card("Logs", whenLoaded(log, (entries) => h(Lines, { entries, filter, hasTimes })), controls),
    h(ShellLine, { line: shellLine(["vm", "logs", vmWord(vm), ...flags]) }),
  ];
}

/** @param {string} label @param {boolean} checked @param {(checked: boolean) => void} set */
const checkbox = (label, checked, set) => el("label.row",
  el("input", { type: "checkbox", checked, onChange: (event) => set(event.currentTarget.checked) }), label);

/** @param {{entries: Entry[], filter: string, hasTimes: boolean}} props */
function Lines({ entries, filter, hasTimes }) {
  const scrolling = useScrollToEnd(filter);
  const found = matching(entries, filter);
  if (found.length === 0) return el("p.prose.muted", filter ? "No line matches." : "It has printed nothing yet.");
  const hidden = found.slice(0, -LINES_SHOWN_MAX).filter(({ isStart }) => !isStart).length;
  return [
    hidden > 0 &&
      el("p.prose.muted", `${count(hidden)} earlier lines are not shown. Filter them, or download the log.`),
    el("pre.output.log", { ...scrolling, tabIndex: 0 },
      found.slice(-LINES_SHOWN_MAX).map((entry) => h(Line, { key: entry.key, entry, hasTimes }))),
  ];
}

/** @param {{entry: Entry, hasTimes: boolean}} props */
function Line({ entry: { time, text, isStart }, hasTimes }) {
  if (isStart) return el("span.start", `Started at ${dateTime(time)}`);
  return el("span", hasTimes && el("time", `${dateTime(time)} `), text);
}
