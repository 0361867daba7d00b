// Tables. A long one renders one page of rows, so its cost hardly depends on its length.

import { useMemo, useState } from "../vendor/hooks.js";
import { el } from "./element.js";
import { count } from "./format.js";
import { countByState, shownState } from "./states.js";

const PAGE_ROWS = 50;

/**
 * @typedef {object} Column
 * @property {string} key
 * @property {string} title
 * @property {(row: Fields) => Child} [cell] by default, the value of `key`
 * @property {boolean} [isNumeric]
 * @property {boolean} [isOptional] left out on a narrow screen
 */

/** @typedef {{key: string, isDescending?: boolean}} Order */

/** @param {Column} column */
const classes = ({ isNumeric, isOptional }) => `${isNumeric ? ".numeric" : ""}${isOptional ? ".optional" : ""}`;

/** @param {Column} column */
const plainHeading = (column) => el(`th${classes(column)}`, column.title);

/**
 * @param {Column[]} columns
 * @param {Fields[]} rows
 * @param {(column: Column) => Child} heading
 */
export function table(columns, rows, heading = plainHeading) {
  /** @param {Fields} row */
  const cells = (row) => columns.map((column) =>
    el(`td${classes(column)}`, (column.cell ? column.cell(row) : row[column.key]) || el("span.muted", "–")));
  return el(".table", el("table",
    el("thead", el("tr", columns.map(heading))),
    el("tbody", rows.map((row) => el("tr", { key: row.id }, cells(row)))),
  ));
}

/**
 * The rows that have every word of the query.
 * @param {Fields[]} rows
 * @param {Column[]} columns
 * @param {string} query
 */
function matching(rows, columns, query) {
  const words = query.toLowerCase().split(" ").filter(Boolean);
  return rows.filter((row) => words.every((word) => columns.some(({ key }) => row[key]?.toLowerCase().includes(word))));
}

/**
 * @param {Fields[]} rows
 * @param {Column[]} columns
 * @param {Order} order
 */
function sorted(rows, columns, { key, isDescending }) {
  /** @type {(a: string, b: string) => number} */
  const compare = columns.find((column) => column.key === key)?.isNumeric
    ? (a, b) => Number(a) - Number(b)
    : new Intl.Collator("en", { numeric: true }).compare;
  return [...rows].sort((a, b) => (isDescending ? -1 : 1) * compare(a[key] ?? "", b[key] ?? ""));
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
 * A table with a filter, sorting and pages. With `actions`, rows can be selected; those that are filtered out are not.
 * @param {{columns: Column[], rows: Fields[], initialOrder: Order, actions?: (selected: Fields[]) => Child}} props
 */
export function BrowsableTable({ columns, rows, initialOrder, actions }) {
  const selection = useState(/** @type {Set<string>} */ (new Set()));
  const [view, setView] = useState({ query: "", state: "", order: initialOrder, page: 0 });
  const { query, state, order } = view;
  /** @param {Partial<typeof view>} change */
  const update = (change) => setView({ ...view, page: 0, ...change });

  const ordered = useMemo(() => sorted(rows, columns, order), [rows, order]);
  const found = useMemo(() => matching(ordered, columns, query), [ordered, query]);
  const shown = state ? found.filter((row) => shownState(row) === state) : found;
  const page = Math.min(view.page, Math.max(0, Math.ceil(shown.length / PAGE_ROWS) - 1));
  // The selected state keeps its button when its last row has gone.
  const counts = new Map([[state, 0], ["", found.length], ...countByState(found)]);

  /** @type {Column} */
  const selector = { key: "", title: "", cell: (row) => checkbox(`Select ${row.name || row.id}`, [row], selection) };

  /** @param {Column} column */
  const sortHeading = (column) => {
    if (column === selector) return el("th", checkbox("Select all", shown, selection));
    const isCurrent = column.key === order.key;
    const onClick = () => update({ order: { key: column.key, isDescending: isCurrent && !order.isDescending } });
    const direction = order.isDescending ? "descending" : "ascending";
    return el(`th${classes(column)}`, { "aria-sort": isCurrent ? direction : undefined },
      el("button", { onClick }, column.title));
  };

  return el(".card",
    el(".toolbar",
      el("input", {
        type: "search",
        placeholder: "Filter (press /)",
        "aria-label": "Filter",
        onInput: (event) => update({ query: event.currentTarget.value }),
      }),
      el(".segments", [...counts].sort().map(([name, total]) =>
        el("button", { key: name, "aria-pressed": name === state, onClick: () => update({ state: name }) },
          name || "all", el("span.muted", count(total))))),
    ),
    actions?.(shown.filter(({ id }) => selection[0].has(id))),
    table(actions ? [selector, ...columns] : columns,
      shown.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS), sortHeading),
    shown.length === 0 && el("p.empty.muted", "Nothing matches. Shorten the filter, or choose another state."),
    shown.length > PAGE_ROWS && pager(page, shown.length, (next) => update({ page: next })),
  );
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
