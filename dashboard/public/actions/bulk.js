// The verbs for a selection of VMs.

import { FormDialog } from "../forms/dialog.js";
import { readEach, schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { callWithoutAsking } from "../tree/call.js";
import { messageOf, read } from "../tree/client.js";
import { shellLine, verbCommand, vmWord } from "../tree/commands.js";
import { parseFields } from "../tree/parse.js";
import { confirmLosses } from "../tree/preview.js";
import { announceReply } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { capitalised, plural, vmName } from "../ui/format.js";
import { button, notice } from "../ui/layout.js";
import { openDialog } from "../ui/overlays.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { offerFor } from "./offers.js";
import { dependentsFirst } from "./stop-order.js";
import { isDestructive, VM_WARNINGS } from "./verb-form.js";

const VERBS = ["start", "stop", "restart", "kill", "delete"];
/** Each call has a websocket, of which Firefox allows 200. */
const CALLS_MAX = 100;

/** @typedef {{vm: Fields, command: VerbCommand}} Order */

/** @param {Fields[]} rows */
export const bulkVerbs = (rows) => rows.length > 0 && h(BulkVerbs, { rows });

/** @param {{rows: Fields[]}} props */
function BulkVerbs({ rows }) {
  const known = useStore(schema).data?.verbs.vms ?? [];
  return el(".toolbar",
    el("span.muted", `${plural(rows.length, "VM")} selected`),
    el(".row", VERBS.map((verb) => {
      const selected = known.filter(({ name }) => name === verb).flatMap((found) => ordersOf(found, rows));
      return selected.length > 0 && button(verb, capitalised(verb), () => openDialog(BulkDialog, { verb, selected }));
    })),
  );
}

/** A verb goes to the VMs that take it without force. @param {Verb} verb @param {Fields[]} rows @returns {Order[]} */
function ordersOf(verb, rows) {
  return rows.flatMap((vm) => {
    const offer = offerFor("vms", verb, vm);
    if (!offer || offer.with.force) return [];
    return [{ vm, command: verbCommand(`vms/${vm.id}`, verb.name, Object.entries(offer.with)) }];
  });
}

/**
 * A VM waits only for dependents that are stopping already, and calls are sent in their order.
 * @param {Order[]} orders
 * @returns {Promise<Order[]>}
 */
async function inStopOrder(orders) {
  const vms = await readEach(orders, async (order) => {
    // The verb reports a VM that cannot be read.
    const { after } = parseFields(await read(`vms/${order.vm.id}/status`).catch(() => ""));
    return { order, name: order.vm.name, after: after?.split(",") ?? [] };
  });
  return dependentsFirst(vms).map(({ order }) => order);
}

/** @param {{verb: string, selected: Order[]}} props */
function BulkDialog({ verb, selected }) {
  const [orders, setOrders] = useState(selected);
  const vms = orders.map(({ vm }) => vm);
  const title = `${capitalised(verb)} ${plural(vms.length, "VM")}`;
  const writes = orders.map(({ command }) => command);
  /** @param {AbortSignal} signal */
  const run = async (signal) => {
    await confirmLosses(writes);
    /** @type {Reply[]} */
    const replies = [];
    const sorted = verb === "stop" || verb === "restart" ? await inStopOrder(orders) : orders;
    const errors = await readEach(sorted, async ({ vm, command }) => {
      try {
        signal.throwIfAborted();
        replies.push(await callWithoutAsking(command));
        return "";
      } catch (error) {
        return `${vmName(vm)}: ${messageOf(error)}`;
      }
    }, CALLS_MAX);
    if (errors.some(Boolean)) {
      // Another attempt must not repeat what has succeeded.
      setOrders(sorted.filter((_, index) => errors[index]));
      throw new Error(errors.filter(Boolean).join("\n"));
    }
    const warnings = [...new Set(replies.flatMap((reply) => reply.warnings))];
    announceReply(title, { warnings });
  };
  const shell = shellLine([verb, ...vms.map(vmWord)]);
  return h(FormDialog, {
    title,
    intro: [el("p", vms.map(vmName).join(", ")), notice(VM_WARNINGS[verb], "warn")],
    submitLabel: capitalised(verb),
    isDestructive: isDestructive(verb),
    toSteps: () => [{ shell, writes, activity: "Waiting for the outcomes", isOnNode: orders.length <= CALLS_MAX, run }],
  });
}
