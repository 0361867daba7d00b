// A table with a filter, sorting and pages. It renders one page of rows, so its cost hardly depends on its length.

import { useFilter } from "../live/filter.js";
import { useMemo, useState } from "../vendor/hooks.js";
import { el } from "./element.js";
import { count } from "./format.js";
import { notice } from "./layout.js";
import { useQuery } from "./query.js";
import { countByState, shownState } from "./states.js";
import { classesOf, plainHeading, table } from "./table.js";

const PAGE_ROWS = 50;
/** A condition that fits the kind. @type {Fields} */
const EXAMPLES = { vms: "tag=prod", jobs: "queue=default", images: "format=iso", operations: "kind=backup" };

/**
 * @typedef {object} BrowsableTableProps
 * @property {string} [kind] the rows' directory in the tree, if they have one
 * @property {Column[]} columns
 * @property {Fields[]} rows
 * @property {string} initialSort a column's key, after `-` for descending order
 * @property {(selected: Fields[]) => Child} [actions] makes rows selectable; those that are filtered out are not passed
 */

/** @param {BrowsableTableProps} props */
export function BrowsableTable({ kind, columns, rows, initialSort, actions }) {
  const selection = useState(/** @type {Set<string>} */ (new Set()));
  const [query, setQuery] = useQuery();
  const { filter = "", state = "", sort = initialSort } = query;
  /** @param {Fields} change */
  const update = (change) => setQuery({ page: "", ...change });

  const ordered = useMemo(() => sorted(rows, columns, sort), [rows, sort]);
  const { found, error, isPending } = useFilter(filter, { kind, rows: ordered, columns });
  const shown = state ? found.filter((row) => shownState(row) === state) : found;
  const page = Math.max(0, Math.min(parseInt(query.page) || 1, Math.ceil(shown.length / PAGE_ROWS)) - 1);

  /** @type {Column} */
  const selector = { key: "", title: "", cell: (row) => checkbox(`Select ${row.name || row.id}`, [row], selection) };
  /** @param {Column} column */
  const heading = (column) =>
    column === selector ? el("th", checkbox("Select all", shown, selection)) : sortHeading(column, sort, update);

  return el(".card",
    el(".toolbar",
      el("input", {
        type: "search",
        value: filter,
        placeholder: kind ? `Filter by words or ${EXAMPLES[kind] ?? "owner=ann"}` : "Filter by words",
        title: "Press / to come here",
        "aria-label": "Filter",
        autocapitalize: "off",
        onInput: (event) => update({ filter: event.currentTarget.value }),
      }),
      columns.some(({ key }) => key === "state") && stateButtons(found, state, update),
    ),
    notice(error, "warn"),
    actions?.(shown.filter(({ id }) => selection[0].has(id))),
    table(actions ? [selector, ...columns] : columns, shown.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS), heading),
    shown.length === 0 && !error && el("p.empty.muted", isPending ? "Searching…" : "Nothing matches."),
    shown.length > PAGE_ROWS && pager(page, shown.length, (next) => update({ page: String(next + 1) })),
  );
}

/**
 * @param {Fields[]} rows
 * @param {Column[]} columns
 * @param {string} sort
 */
function sorted(rows, columns, sort) {
  const column = columns.find((each) => each.key === sort.replace(/^-/, ""));
  const { key, isNumeric, toNumber = Number } = column ?? columns[0];
  const direction = sort.startsWith("-") ? -1 : 1;
  /** @type {(a: string, b: string) => number} */
  const compare = isNumeric ? (a, b) => toNumber(a) - toNumber(b) : new Intl.Collator("en", { numeric: true }).compare;
  return [...rows].sort((a, b) => direction * compare(a[key] ?? "", b[key] ?? ""));
}

/**
 * @param {Column} column
 * @param {string} sort
 * @param {(change: Fields) => void} update
 */
function sortHeading(column, sort, update) {
  const { key, title } = column;
  if (!title) return plainHeading(column);
  const direction = sort === key ? "ascending" : "descending";
  return el(`th${classesOf(column)}`, { "aria-sort": sort === key || sort === `-${key}` ? direction : undefined },
    el("button", { onClick: () => update({ sort: sort === key ? `-${key}` : key }) }, title));
}

/**
 * @param {Fields[]} rows
 * @param {string} chosen
 * @param {(change: Fields) => void} update
 */
function stateButtons(rows, chosen, update) {
  // The chosen state keeps its button when its last row has gone.
  const counts = new Map([[chosen, 0], ["", rows.length], ...countByState(rows)]);
  return el(".segments", [...counts].sort().map(([state, total]) =>
    el("button", { key: state, "aria-pressed": state === chosen, onClick: () => update({ state }) },
      state || "all", el("span.muted", count(total)))));
}

/**
 * @param {string} label
 * @param {Fields[]} rows
 * @param {[Set<string>, (ids: Set<string>) => void]} selection
 */
function checkbox(label, rows, [ids, setIds]) {
  const checked = rows.length > 0 && rows.every(({ id }) => ids.has(id));
  const onChange = () => {
    const changed = new Set(ids);
    for (const { id } of rows) changed[checked ? "delete" : "add"](id);
    setIds(changed);
  };
  return el("input", { type: "checkbox", "aria-label": label, checked, onChange });
}

/**
 * @param {number} page
 * @param {number} total
 * @param {(page: number) => void} turnTo
 */
function pager(page, total, turnTo) {
  const last = Math.min(total, (page + 1) * PAGE_ROWS);
  return el(".toolbar",
    el("span.muted", `${count(page * PAGE_ROWS + 1)}–${count(last)} of ${count(total)}`),
    el(".row",
      el("button.button", { disabled: page === 0, onClick: () => turnTo(page - 1) }, "Previous"),
      el("button.button", { disabled: last === total, onClick: () => turnTo(page + 1) }, "Next"),
    ),
  );
}
