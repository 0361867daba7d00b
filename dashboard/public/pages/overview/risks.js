// The risks that nobody has accepted.

import { isAdmin, mayControl } from "../../actions/offers.js";
import { Resource, useResource } from "../../live/resource.js";
import { useStore } from "../../live/store.js";
import { execute, messageOf, read } from "../../tree/client.js";
import { quoteValue } from "../../tree/commands.js";
import { parseFields } from "../../tree/parse.js";
import { announce } from "../../ui/announcements.js";
import { el } from "../../ui/element.js";
import { count } from "../../ui/format.js";
import { card } from "../../ui/layout.js";
import { badge } from "../../ui/states.js";
import { h } from "../../vendor/preact.js";

const RISKS_SHOWN = 8;
/** Time alone can add a risk, and neither does an acceptance cause an event. */
const INTERVAL_MS = 60_000;

/** @type {Resource<Risk[]>} */
const risks = new Resource(() => read("risks.json").then(JSON.parse), { subjects: [""], everyMs: INTERVAL_MS });

export function Risks() {
  const open = useStore(risks).data?.filter(({ accepted }) => !accepted) ?? [];
  const items = open.slice(0, RISKS_SHOWN).map((risk, index) => h(RiskItem, { key: index, risk }));
  const hidden = open.length - RISKS_SHOWN;
  return items.length > 0 && card("Risks", el("ul.problems", items),
    hidden > 0 && el("span.muted", `'blixard risks' lists ${count(hidden)} more`));
}

/** @param {{risk: Risk}} props */
function RiskItem({ risk }) {
  const { data: isAllowed } = useResource(risk.subject, () => mayAccept(risk), {});
  return el("li",
    badge(risk.name, () => "warn"),
    el("strong", risk.subject),
    el("span.muted", risk.message),
    isAllowed && el("button.button", { title: "Stop listing this risk", onClick: () => accept(risk) }, "Accept"),
  );
}

/** @param {Risk} risk */
async function mayAccept({ kind, object }) {
  if (isAdmin() || !object) return isAdmin();
  const directory = kind === "plan" ? "backups" : `${kind}s`;
  return mayControl(parseFields(await read(`${directory}/${object}/status`)));
}

/** @param {Risk} risk */
async function accept({ name, kind, object, subject }) {
  const line = `accept name=${quoteValue(name)}${object ? ` ${kind}=${quoteValue(object)}` : ""}`;
  try {
    await execute({ path: "risks", line });
    risks.reload();
  } catch (error) {
    announce(`Accept: ${subject}`, [messageOf(error)], true);
  }
}
