// A plain table, and the columns that several tables have.

import { parseSize } from "../tree/parse.js";
import { el } from "./element.js";
import { size } from "./format.js";

/** @type {Column} */
export const NAME_COLUMN = { key: "name", title: "Name", cell: ({ name }) => el("strong", name) };

/** @param {string} key @param {string} title @returns {Column} */
export const sizeColumn = (key, title) => ({
  key,
  title,
  isNumeric: true,
  isOptional: true,
  toNumber: (text) => parseSize(text) || 0,
  cell: (row) => row[key] && size(row[key]),
});

/** @param {(row: Fields) => Child} buttons @returns {Column} */
export const actionsColumn = (buttons) => ({ key: "", title: "", cell: (row) => el(".row.actions", buttons(row)) });

/** @param {Column} column */
export const classesOf = ({ isNumeric, isOptional }) => (isNumeric ? ".numeric" : "") + (isOptional ? ".optional" : "");

/** @param {Column} column */
export const plainHeading = (column) => el(`th${classesOf(column)}`, column.title || el("span.unseen", "Actions"));

/**
 * @param {Column[]} columns
 * @param {Fields[]} rows
 * @param {(column: Column) => Child} heading
 */
export function table(columns, rows, heading = plainHeading) {
  /** @param {Fields} row */
  const cells = (row) => columns.map((column) =>
    el(`td${classesOf(column)}`, (column.cell ? column.cell(row) : row[column.key]) || el("span.muted", "–")));
  return el(".table", el("table",
    el("thead", el("tr", columns.map(heading))),
    el("tbody", rows.map((row) => el("tr", { key: row.id ?? row.name }, cells(row)))),
  ));
}
