// The dialog behind every write that takes attributes or needs confirmation.

import { el } from "../ui/element.js";
import { transferProgress } from "../ui/gauges.js";
import { notice } from "../ui/layout.js";
import { closeDialog } from "../ui/overlays.js";
import { Reason } from "../ui/reason.js";
import { ShellLine } from "../ui/shell-line.js";
import { useLayoutEffect, useRef, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { assignmentsOf, pick } from "./assignments.js";
import { fieldView } from "./field.js";
import { useLosses } from "./losses.js";
import { useSteps } from "./steps.js";

/** @typedef {{values: Fields, change: (values: Fields) => void, grid: (names: string[]) => Child}} FormState */

/**
 * @typedef {object} FormProps
 * @property {string} title
 * @property {Child} [intro]
 * @property {string} submitLabel
 * @property {boolean} [isDestructive]
 * @property {Field[] | ((values: Fields) => Field[])} [fields]
 * @property {Subject[]} [subjects] their fields are folded away, unless they are featured
 * @property {string[]} [featured]
 * @property {(form: FormState) => Child} [layout] arranges the featured fields, in place of one grid
 * @property {(values: Fields) => Child} [extra] controls that keep their own state, below the featured fields
 * @property {Fields} [vm] the VM whose devices and snapshots the fields offer
 * @property {Fields} [initial] suggested values
 * @property {Fields} [current] the object's values, which are sent only if they are changed
 * @property {Fields} [resets] what is sent for a cleared field; one without an entry keeps its value
 * @property {(assignments: Assignment[]) => Step[]} toSteps
 * @property {() => void} [onDone]
 */

/** @param {FormProps} props */
export function FormDialog(props) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [values, setValues] = useState({ ...props.current, ...props.initial });
  const [isFilled, setIsFilled] = useState(false);
  const { running, cancel, errors, run } = useSteps(props.title, () => dialog.current !== null);
  const mustStay = Boolean(running && !running.isOnNode);
  const fields = typeof props.fields === "function" ? props.fields(values) : props.fields ?? [];
  const steps = props.toSteps(assignmentsOf(fields, values, props));
  // Such a form is a confirmation already, so it names the losses itself.
  const losses = useLosses(props.isDestructive ? steps.flatMap((step) => step.writes ?? []) : []);

  // Closing the element first returns the focus to where it was.
  const close = () => {
    // Another form may have been opened since this one was closed.
    if (!dialog.current) return;
    dialog.current.close();
    closeDialog();
  };
  useLayoutEffect(() => dialog.current?.showModal(), []);
  useLayoutEffect(() => {
    if (!mustStay) addEventListener("hashchange", close);
    return () => removeEventListener("hashchange", close);
  }, [mustStay]);
  // Escape closes neither a form that has input, nor one with a step that this tab carries out.
  const ignoresEscape = mustStay || isFilled;
  const onClose = () => (ignoresEscape ? dialog.current?.showModal() : dialog.current && closeDialog());
  /** A browser may close the dialog regardless. @param {Event} event */
  const onCancel = (event) => ignoresEscape && event.preventDefault();

  /** @param {Event} event */
  const onSubmit = async (event) => {
    event.preventDefault();
    if (!(await run(steps))) return;
    close();
    props.onDone?.();
  };

  const advice = mustStay ? "Keep this tab open." : "It goes on if you close this form.";
  return el("dialog", { ref: dialog, "aria-label": props.title, onClose, onCancel },
    el("form", { onSubmit, onInput: () => setIsFilled(true), autocomplete: "off" },
      el("h2", props.title),
      el(".stack", { inert: Boolean(running?.activity) },
        props.intro,
        losses.map((loss) => notice(loss, "warn")),
        body(props, fields, values, (changed) => setValues((old) => ({ ...old, ...changed }))),
      ),
      el("footer",
        h(ShellLine, { line: steps.filter(({ isImplied }) => !isImplied).map(({ shell }) => shell).join(" &&\n") }),
        errors && notice([h(Reason, { message: errors[0] }), errors.slice(1).map((line) => `\n${line}`)]),
        running?.activity && (running.progress ?? transferProgress(`${running.activity}. ${advice}`, 0, 0)),
        el(".row",
          running?.activity && mustStay
            ? el("button.button", { type: "button", onClick: cancel }, "Interrupt")
            : el("button.button", { type: "button", disabled: mustStay, onClick: close }, "Close"),
          el(`button.button.${props.isDestructive ? "danger" : "primary"}`, { disabled: Boolean(running) },
            props.submitLabel),
        ),
      ),
    ),
  );
}

/**
 * @param {FormProps} props
 * @param {Field[]} fields
 * @param {Fields} values
 * @param {(values: Fields) => void} change
 */
function body(props, fields, values, change) {
  const { subjects = [], featured = [], layout, extra, vm = {}, current = {}, resets = {} } = props;
  /** @param {string[]} names */
  const grid = (names) => names.length > 0 && el(".form-grid", pick(fields, names).map((field) => {
    const { name } = field;
    const shown = current[name] && !(name in resets) ? { ...field, default: current[name] } : field;
    return fieldView(shown, values[name] ?? "", (value) => change({ [name]: value }), vm);
  }));
  const others = fields.map(({ name }) => name).filter((name) => !featured.includes(name));
  const folds = subjects
    .map(({ title, attributes }) => ({ title, names: attributes.filter((name) => others.includes(name)) }))
    .filter(({ names }) => names.length > 0);
  const unfolded = others.filter((name) => !folds.some(({ names }) => names.includes(name)));
  return [
    layout?.({ values, change, grid }),
    grid(layout ? unfolded : [...featured, ...unfolded]),
    extra?.(values),
    folds.length > 0 && el(".folds", folds.map(({ title, names }) => el("details", { key: title },
      el("summary", el("span", title), el("small.muted.clipped", names.join(", "))),
      grid(names),
    ))),
  ];
}
