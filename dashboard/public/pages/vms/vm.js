// One VM: its heading, verbs and tabs.

import { Verbs } from "../../actions/verbs.js";
import { useFile } from "../../live/resource.js";
import { parseFields, parseSize } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { bytes, capitalised, plural, vmName } from "../../ui/format.js";
import { transferProgress } from "../../ui/gauges.js";
import { card, notice, objectPage, pageHeader, tagList } from "../../ui/layout.js";
import { badge, shownState } from "../../ui/states.js";
import { useEffect } from "../../vendor/hooks.js";
import { h } from "../../vendor/preact.js";
import { ObjectEvents } from "../events.js";
import { Console } from "./console.js";
import { Screen } from "./screen.js";
import { Snapshots } from "./snapshots.js";
import { Summary } from "./summary.js";

const PROGRESS_INTERVAL_MS = 1000;
const ERROR_FIELDS = [
  "error", "warning", "migration-error", "device-error", "disk-trouble", "disk-job-error", "disk-write-error",
];

/** @type {Map<string, import("preact").FunctionComponent<{object: string, vm: Fields}>>} */
const TABS = new Map(
  Object.entries({ summary: Summary, console: Console, screen: Screen, snapshots: Snapshots, events: ObjectEvents }),
);

/** @type {Record<string, string[] | undefined>} */
const VERBS_BY_STATE = {
  running: ["stop", "restart", "pause", "migrate"],
  paused: ["resume", "stop"],
  suspended: ["resume"],
  asleep: ["resume", "suspend"],
  starting: ["stop"],
  waiting: ["stop"],
  stopping: ["kill"],
};

/** @param {{id: string, tab?: string}} props */
export function VmPage({ id, tab = "summary" }) {
  const object = `vms/${id}`;
  const status = useFile(object, "status", parseFields);
  // The URL may have the VM's name, but events have its number.
  const number = status.data?.id ?? id;
  useEffect(() => {
    if (number !== id) location.replace(`#/vms/${number}/${tab}`);
  }, [number]);

  return objectPage(status, "vms", (vm) => [
    header(object, vm),
    ERROR_FIELDS.filter((key) => vm[key] && !vm[key].endsWith("it was cancelled"))
      .map((key) => notice(`${key}: ${vm[key]}`, vm.state === "failed" ? "bad" : "warn")),
    vm.migration && h(Migration, { object }),
    el("nav.tabs", { "aria-label": "VM" }, [...TABS.keys()].map((name) =>
      el("a", { href: `#/${object}/${name}`, "aria-current": name === tab && "page" }, capitalised(name)))),
    h(TABS.get(tab) ?? Summary, { object, vm }),
  ]);
}

/** @param {string} object @param {Fields} vm */
function header(object, vm) {
  const name = vmName(vm);
  const facts = [vm.image, plural(Number(vm.cpus), "vCPU"), bytes(parseSize(vm.memory)), vm.ip, vm.node];
  const badges = [badge(shownState(vm)), vm.health !== "unknown" && badge(vm.health), tagList(vm.tags)];
  const verbs = vm.migration ? ["migrate-cancel", "stop"] : (VERBS_BY_STATE[vm.state] ?? ["start"]);
  return pageHeader(
    { title: name, badges, subtitle: facts.filter(Boolean).join(" · ") },
    h(Verbs, { kind: "vms", object, name, status: vm, featured: [...verbs, "set"], hasMenu: true }),
  );
}

/** Progress causes no events, so this polls while the migration lasts. @param {{object: string}} props */
function Migration({ object }) {
  const { data: vm } = useFile(object, "status", parseFields, { everyMs: PROGRESS_INTERVAL_MS });
  if (!vm?.migration) return null;
  const sent = parseSize(vm["migration-sent"]);
  const phase = vm.migration === "preparing" ? "Preparing" : `Copying its ${vm.migration}`;
  return card(`Migrating from ${vm.node} to ${vm["migration-to"]}`,
    transferProgress(phase, sent, sent + parseSize(vm["migration-remaining"])),
    vm["migration-throttle"] && el("span.muted", `CPUs throttled by ${vm["migration-throttle"]}`),
  );
}
