// The dialog behind every write that takes attributes or needs confirmation.

import { images, nodes, pools, storages, volumes } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { messageOf } from "../tree/client.js";
import { el } from "../ui/element.js";
import { plural } from "../ui/format.js";
import { notice } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { useLayoutEffect, useRef, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";
import { assignmentsOf, field } from "./field.js";

/**
 * @typedef {object} CommandDialogProps
 * @property {string} title
 * @property {Child} [intro]
 * @property {string} submitLabel
 * @property {boolean} [isDestructive]
 * @property {Attribute[]} attributes
 * @property {string[]} [featured] the other attributes are folded away; by default, none is
 * @property {Fields} [initial] suggested values
 * @property {Fields} [current] the object's values, which are sent only if they are changed
 * @property {Fields} [resets] what is sent for a cleared field; one without an entry keeps its value
 * @property {(assignments: Assignment[]) => Command} toCommand
 * @property {(command: Command, values: Fields) => Promise<void>} submit
 * @property {() => void} onClose
 */

/** The values that attributes which name an object can take. @returns {Record<string, string[] | undefined>} */
function useChoices() {
  const ready = useStore(images).data?.filter(({ state }) => state === "ready");
  /** @param {Fields[] | undefined} rows */
  const names = (rows) => rows?.map(({ name }) => name);
  return {
    image: names(ready),
    cdrom: names(ready?.filter(({ format }) => format === "iso")),
    node: names(useStore(nodes).data),
    pool: names(useStore(pools).data),
    volume: names(useStore(volumes).data),
    storage: names(useStore(storages).data),
    force: ["yes", "no"],
    role: ["viewer", "operator", "admin"],
  };
}

/** @param {CommandDialogProps} props */
export function CommandDialog(props) {
  const { title, attributes, featured, current = {}, resets = {} } = props;
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [values, setValues] = useState({ ...current, ...props.initial });
  const [outcome, setOutcome] = useState(/** @type {{isPending?: boolean, error?: string}} */ ({}));
  const choices = useChoices();
  useLayoutEffect(() => dialog.current?.showModal(), []);

  /** @param {Attribute} attribute */
  const assignments = (attribute) => {
    const { name } = attribute;
    const value = values[name] || (current[name] ? resets[name] : undefined);
    return value === undefined || value === current[name] ? [] : assignmentsOf(attribute, value);
  };
  const command = props.toCommand(attributes.flatMap(assignments));
  const folded = attributes.filter(({ name }) => featured && !featured.includes(name));
  // A pending write keeps the dialog open, because its refusal would have no other place.
  const onClose = () => (outcome.isPending ? dialog.current?.showModal() : props.onClose());
  const close = () => {
    dialog.current?.close();
    props.onClose();
  };

  /** @param {Event} event */
  const onSubmit = (event) => {
    event.preventDefault();
    setOutcome({ isPending: true });
    props.submit(command, values).then(close, (error) => setOutcome({ error: messageOf(error) }));
  };
  /** @param {Attribute[]} group */
  const fields = (group) => group.length > 0 && el(".form-grid", group.map((attribute) => {
    const { name } = attribute;
    const shown = current[name] && !(name in resets) ? { ...attribute, default: current[name] } : attribute;
    return field(shown, values[name] ?? "", choices[name], (value) => setValues({ ...values, [name]: value }));
  }));

  return el("dialog", { ref: dialog, "aria-label": title, onClose },
    el("form", { onSubmit, autocomplete: "off" },
      el("h2", title),
      el(".stack",
        props.intro,
        fields(attributes.filter((attribute) => !folded.includes(attribute))),
        folded.length > 0 && el("details", el("summary", plural(folded.length, "more attribute")), fields(folded)),
      ),
      el("footer",
        h(ShellLine, { line: command.shell }),
        notice(outcome.error),
        el(".row",
          el("button.button", { type: "button", disabled: outcome.isPending, onClick: close }, "Close"),
          el(`button.button.${props.isDestructive ? "danger" : "primary"}`, { disabled: outcome.isPending },
            props.submitLabel),
        ),
      ),
    ),
  );
}
