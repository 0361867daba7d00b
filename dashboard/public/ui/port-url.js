// The URL at which the browser reaches a published port.

/** The guests' ports of well-known servers that do not speak HTTP: SSH, mail, DNS, databases and remote desktops. */
const NOT_HTTP = [22, 25, 53, 445, 1883, 3306, 3389, 5432, 5672, 5900, 6379, 11211, 27017];
const HTTPS = [443, 8443];
const WILDCARDS = ["0.0.0.0", "[::]"];

/** @param {string} host */
const isLoopback = (host) => /^(127\.[\d.]+|\[::1\]|(.+\.)?localhost)$/.test(host);

/**
 * @typedef {object} Route
 * @property {{protocol: string, hostname: string}} page the dashboard's location
 * @property {boolean} isOwnNode whether the VM's node serves the dashboard
 * @property {string} [nodeAddress] as `HOST!PORT`
 */

/**
 * Nothing for UDP, a range, or a port that this browser cannot reach safely.
 * @param {string} rule `[ADDRESS:]HOSTPORT:GUESTPORT[/udp]`
 * @param {string} vmId
 * @param {Route} route
 */
export function portUrl(rule, vmId, route) {
  const [, address, hostPort, guestPort] = /^(?:(.+):)?(\d+):(\d+)$/.exec(rule) ?? [];
  if (!hostPort || NOT_HTTP.includes(Number(guestPort))) return undefined;
  const protocol = HTTPS.includes(Number(guestPort)) ? "https:" : "http:";
  // A browser sends the login's cookie to every port of the dashboard's host name, and so would give it to the guest.
  // Under TLS, it sends the cookie only with HTTPS.
  const hidesLogin = route.page.protocol === "https:" && protocol === "http:";
  const host = hostsOf(address, vmId, route).find((name) => hidesLogin || name !== route.page.hostname);
  return host && `${protocol}//${host}:${hostPort}/`;
}

/** The best comes first. @param {string | undefined} address @param {string} vmId @param {Route} route */
function hostsOf(address, vmId, { page, isOwnNode, nodeAddress = "" }) {
  // Browsers resolve every name below localhost themselves, and keep its cookies apart.
  const local = isOwnNode && isLoopback(page.hostname) ? [`vm-${vmId}.localhost`] : [];
  if (address && !WILDCARDS.includes(address)) return isLoopback(address) ? local : [address];
  const [nodeHost] = nodeAddress.split("!");
  const remote = [isOwnNode ? page.hostname : "", nodeHost.includes(":") ? `[${nodeHost}]` : nodeHost];
  return [...remote.filter((host) => host && !isLoopback(host)), ...local];
}
