// How a VM is reached, what it may reach, and what it was denied.

import { mayEnter } from "../../actions/offers.js";
import { vmVerbs } from "../../actions/verbs.js";
import { USAGE_INTERVAL_MS } from "../../live/cluster.js";
import { useFile } from "../../live/resource.js";
import { parseAttributes, parseTable } from "../../tree/parse.js";
import { el } from "../../ui/element.js";
import { joined, plural, shortTime } from "../../ui/format.js";
import { card, item, itemList, webLink, whenLoaded } from "../../ui/layout.js";
import { h } from "../../vendor/preact.js";
import { publishedPorts } from "./ports.js";

/** @param {string | undefined} rules with spaces between them */
const ruleList = (rules) => rules && el(".row.prose", rules.split(" ").map((rule) => el("code.rule", rule)));

/** @param {VmProps} props */
export function Network({ object, vm }) {
  const ports = useFile(object, "spec", parseAttributes).data?.http;
  /**
   * @param {string} title
   * @param {string[]} only the attributes that Edit offers
   * @param {string} explanation
   * @param {Child} rules
   */
  const section = (title, only, explanation, rules) =>
    card(title, [el("p.prose.muted", explanation), rules], vmVerbs(vm, [{ verb: "set", only }]));
  return [
    el(".halves",
      section("Web", ["http", "public", "idle", "host", "cors"],
        webText(vm, ports), vm.url && el("p.prose", webLink(vm.url))),
      section("Published ports", ["publish"],
        vm.publish ? "Its host forwards these ports, as HOST:GUEST." : "Its host forwards no port to it.",
        vm.publish && el(".row.prose", publishedPorts(vm).map((port) => el("code.rule", port)))),
      section("Incoming", ["allow"],
        vm.allow ? "Only these ports are open." : "All of its ports are open to whoever can reach its address.",
        ruleList(vm.allow)),
      section("Outgoing", ["egress"], egressText(vm), vm.egress !== "none" && ruleList(vm.egress)),
    ),
    mayEnter(vm) && h(Denied, { object, vm }),
  ];
}

/** @param {Fields} vm @param {string | undefined} ports */
function webText(vm, ports) {
  if (!ports) return "Name the port of its web server, and it gets an HTTPS address.";
  if (!vm.url) return `It serves port ${ports}, but has no address until an admin sets up a domain and ingress.`;
  return `It serves port ${ports} ${vm.public ? "to everyone" : "to its users, after a login"}.`;
}

/** @param {Fields} vm */
function egressText({ egress }) {
  if (!egress) return "No rule limits where it connects to.";
  return egress === "none" ? "It can connect to nothing." : "It can connect only to these.";
}

/** @param {VmProps} props */
function Denied({ object, vm }) {
  const denied = useFile(object, "denied", parseTable, { everyMs: USAGE_INTERVAL_MS });
  const rules = vm.egress?.split(" ").filter((rule) => rule !== "none");
  /** @param {Fields} denial */
  const view = ({ destination, count, last, reason }) => item("denied", destination,
    joined(reason, plural(Number(count), "time"), `last at ${shortTime(last)}`),
    // A first rule would block everything else.
    rules && !rules.includes(destination) && vmVerbs(vm, [
      { verb: "set", label: "Allow", only: ["egress"], initial: { egress: [...rules, destination].join("\n") } },
    ]));
  const emptyText = "Nothing. Refusals are recorded while an outgoing rule names a host, such as pypi.org.";
  return card("Denied", whenLoaded(denied, (rows) => itemList(rows.map(view).reverse(), emptyText)));
}
