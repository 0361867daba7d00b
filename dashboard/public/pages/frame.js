// The frame around every page: routing, the sidebar, and the banners for a lost connection or quorum.

import { nodes, schema, vms } from "../live/cluster.js";
import { clusterStatus, isConnected, me, waitReason } from "../live/connection.js";
import { useStore } from "../live/store.js";
import { logOut, messageOf } from "../tree/client.js";
import { el } from "../ui/element.js";
import { count } from "../ui/format.js";
import { icon } from "../ui/icons.js";
import { notice } from "../ui/layout.js";
import { Overlays } from "../ui/overlays.js";
import { condition, dot } from "../ui/states.js";
import { toggleTheme } from "../ui/theme.js";
import { useEffect, useLayoutEffect, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { OverviewPage } from "./overview/overview.js";
import { page } from "./routes.js";

const SECTIONS = {
  overview: "Overview",
  vms: "VMs",
  jobs: "Jobs",
  images: "Images",
  volumes: "Volumes",
  secrets: "Secrets",
  storage: "Storage",
  backups: "Backups",
  ipam: "Pools",
  hostdevs: "Devices",
  users: "Users",
  operations: "Operations",
  events: "Events",
  audit: "Audit",
};

/** @param {string} section */
const isVisible = (section) => !me.value.within || section === "vms" || section === "events";

/** The parts of a fragment such as `#/vms/3/console`. */
function currentRoute() {
  const route = /^#\/(\w+)(?:\/(\w[\w.-]*))?(?:\/(\w+))?(?:\?|$)/.exec(location.hash)?.slice(1) ?? ["overview"];
  return isVisible(route[0]) ? route : ["vms"];
}

export function Frame() {
  const [route, setRoute] = useState(currentRoute);
  const [section, id] = route;
  const status = useStore(clusterStatus);
  // Holding it here saves a read on every page.
  useStore(schema);

  useLayoutEffect(() => {
    const listeners = new AbortController();
    addEventListener("hashchange", () => setRoute(currentRoute()), { signal: listeners.signal });
    addEventListener("keydown", focusFilterOnSlash, { signal: listeners.signal });
    return () => listeners.abort();
  }, []);
  useEffect(() => {
    document.title = `${id ? `${section}/${id}` : section} · ${status.cluster} · Blixard`;
    document.querySelector("main")?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [section, id]);

  return el(".frame",
    h(Sidebar, { current: section === "nodes" ? `nodes/${id}` : section }),
    el(".content",
      el("main.stack", { tabIndex: -1 },
        el(".banner", notice(outage(useStore(isConnected), useStore(waitReason), status))),
        page(route) ?? h(OverviewPage, {}),
      ),
      h(Overlays, {}),
    ),
  );
}

/** @param {boolean} hasConnection @param {string} reason @param {Fields} status */
function outage(hasConnection, reason, { node, quorum }) {
  if (!hasConnection && reason) return `This page may be out of date, because ${reason}`;
  if (!hasConnection) return `The connection to ${node} is lost, so this page may be out of date. Reconnecting…`;
  return quorum === "no" && `${node} has no quorum. Changes are refused, and this page may be out of date.`;
}

/** @param {KeyboardEvent} event */
function focusFilterOnSlash(event) {
  const filter = document.querySelector("input[type=search]");
  const isTyping = document.activeElement?.matches("input, textarea, select");
  if (event.key !== "/" || isTyping || !(filter instanceof HTMLElement)) return;
  event.preventDefault();
  filter.focus();
}

/** @param {{current: string}} props */
function Sidebar({ current }) {
  const { user, role } = useStore(me);
  const { cluster, leader } = useStore(clusterStatus);
  const vmCount = useStore(vms).data?.length ?? 0;
  const nodeRows = useStore(nodes).data;
  const [error, setError] = useState("");
  // Only a narrow screen hides the navigation behind a button.
  const [isOpen, setOpen] = useState(false);
  const leave = () => logOut().then(() => location.reload(), (refusal) => setError(messageOf(refusal)));
  /** @param {string} path @param {Child[]} children */
  const item = (path, ...children) =>
    el("a", { href: `#/${path}`, "aria-current": path === current && "page", onClick: () => setOpen(false) }, children);

  return el(isOpen ? "aside.sidebar.open" : "aside.sidebar",
    el(".brand", el("img", { src: "/assets/logo.svg", alt: "" }), el("strong", "Blixard"), el("span.tag", cluster)),
    el("button.button.opener", { "aria-expanded": isOpen, onClick: () => setOpen(!isOpen) },
      icon(isOpen ? "close" : "menu"), "Menu"),
    el("nav", { "aria-label": "Sections" }, Object.entries(SECTIONS).map(([path, title]) => isVisible(path) &&
      item(path, icon(path), title, path === "vms" && vmCount > 0 && el("small", count(vmCount))))),
    nodeRows && el("nav", { "aria-label": "Nodes" }, el("h2", "Nodes"), nodeRows.map((node) =>
      item(`nodes/${node.name}`, dot(condition(node)), node.name, node.name === leader && el("small", "leader")))),
    el(".account",
      el("div", el("strong", user), el("small.muted", role)),
      el("button.icon-button", { title: "Switch between light and dark", onClick: toggleTheme }, icon("theme")),
      el("button.icon-button", { title: "Log out", onClick: leave }, icon("logout")),
    ),
    notice(error),
  );
}
