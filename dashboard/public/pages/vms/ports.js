// A VM's published ports, as links where the browser can open them.

import { nodeAddresses } from "../../live/cluster.js";
import { clusterStatus, me } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { el } from "../../ui/element.js";
import { webLink } from "../../ui/layout.js";
import { portUrl } from "../../ui/port-url.js";
import { h } from "../../vendor/preact.js";

/** A status separates them by spaces, and a list by commas. @param {Fields} vm */
export const publishedPorts = (vm) =>
  (vm.publish ? vm.publish.split(/[ ,]/).map((rule) => h(Port, { key: rule, rule, vm })) : []);

/** @param {{rule: string, vm: Fields}} props */
function Port({ rule, vm }) {
  const nodeAddress = useStore(nodeAddresses).data?.get(vm.node);
  const isOwnNode = useStore(clusterStatus).node === vm.node;
  // A guest's page can redirect to its port on the dashboard's host name, where it would get the login's cookie.
  const isOwnVm = useStore(me).user === vm.owner;
  const url = isOwnVm && vm.node && portUrl(rule, vm.id, { page: location, isOwnNode, nodeAddress });
  return el("span", url ? webLink(url, rule) : rule);
}
