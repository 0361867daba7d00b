// The form field for an attribute of /schema.

import { el } from "../ui/element.js";
import { capitalised } from "../ui/format.js";

/** The forms whose values may have several lines. */
const MULTILINE_FORMS = ["LINE", "WORDS", "VARIABLES", "TEXT"];

/**
 * An empty value stays, because `set` clears an attribute with it.
 * @param {Attribute} attribute
 * @param {string} text
 * @returns {Assignment[]}
 */
export function assignmentsOf({ name, form, repeatable }, text) {
  if (MULTILINE_FORMS.includes(form)) return [[name, text]];
  const values = repeatable ? text.trim().split(/\s*\n\s*/) : [text.trim()];
  return values.map((value) => [name, value]);
}

/**
 * @param {Attribute} attribute
 * @param {string} value
 * @param {string[] | undefined} choices the existing objects, if the attribute names one
 * @param {(value: string) => void} onChange
 */
export function field(attribute, value, choices, onChange) {
  const { name, form, help, range, repeatable } = attribute;
  // A WORD names something outside the cluster, such as a Ceph pool.
  const named = form === "WORD" ? undefined : choices;
  const options = /^[\w.-]+(\|[\w.-]+)+$/.test(form) ? form.split("|") : named;
  const isList = repeatable && !MULTILINE_FORMS.includes(form);
  const isMultiline = repeatable || MULTILINE_FORMS.includes(form);
  /** @type {ElementAttributes} */
  const common = {
    id: `field-${name}`,
    value,
    "aria-describedby": `help-${name}`,
    onInput: (event) => onChange(event.currentTarget.value),
  };
  /** @type {ElementAttributes} */
  const typed = { ...common, placeholder: attribute.default ?? "", spellcheck: false, autocapitalize: "off" };
  const unset = attribute.default ? `default: ${attribute.default}` : "–";
  const control = options
    ? el("select", common, ["", ...options].map((option) => el("option", { value: option }, option || unset)))
    : el(isMultiline ? "textarea" : "input", typed);
  return el(isMultiline ? ".field.wide" : ".field", { key: name },
    el(".spread", el("label", { for: common.id }, name), el("small.muted", range ?? (!options && form))),
    control,
    el("small.muted", { id: `help-${name}` }, capitalised(help), isList && "; one per line"),
  );
}
