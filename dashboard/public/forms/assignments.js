// Turns what a form holds into the attributes that it sends.

/**
 * Only changes are sent. A cleared field sends its reset value, or nothing if it has none.
 * @param {Field[]} fields
 * @param {Fields} values
 * @param {{current?: Fields, resets?: Fields}} object
 * @returns {Assignment[]}
 */
export function assignmentsOf(fields, values, { current = {}, resets = {} }) {
  /** @type {Assignment[]} */
  const assignments = [];
  for (const { name, control, form, required } of fields) {
    if (values[name] === current[name]) continue;
    // A final Enter ends the last argument. It does not begin an empty one.
    const typed = form === "WORDS" ? values[name]?.replace(/\n$/, "") : values[name];
    // The browser accepts spaces in a required field. The node must see them, in order to refuse them.
    const isBlank = control === "line" && !required && !typed?.trim();
    const text = (!isBlank && typed) || (current[name] ? resets[name] : undefined);
    if (text === undefined || text === current[name]) continue;
    for (const value of split(control, hasCommas(form) ? text.replace(/\s*,\s*/g, ",") : text)) {
      assignments.push([name, value]);
    }
  }
  return assignments;
}

/** Whether a value is a list with commas, in which the tree takes no spaces. */
const hasCommas = (form = "") => form.endsWith(",...") || ["LIST", "RANGES", "VMS"].includes(form);

/** @param {Field["control"]} control @param {string} text */
function split(control, text) {
  if (control === "text") return [text];
  return control === "list" ? text.trim().split(/\s*\n\s*/) : [text.trim()];
}

/** @param {Assignment[]} assignments @param {string[]} names */
export const without = (assignments, ...names) => assignments.filter(([name]) => !names.includes(name));

/** The fields with these names, in this order. @param {Field[]} fields @param {string[]} names */
export const pick = (fields, names) => names.flatMap((name) => fields.filter((field) => field.name === name));

/** The fields that fit an image of this format. @param {Field[]} fields @param {string} format */
export const fitting = (fields, format) => fields.filter(({ formats }) => !formats || formats.includes(format));
