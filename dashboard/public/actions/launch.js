// New VM: downloads the image if it comes from the catalogue, creates what a container needs, then the VM,
// and starts it.

import { fitting, without } from "../forms/assignments.js";
import { FormDialog } from "../forms/dialog.js";
import { catalogue } from "../live/cluster.js";
import { Resource } from "../live/resource.js";
import { useStore } from "../live/store.js";
import { call, CallFailure, callWithoutAsking, commit } from "../tree/call.js";
import { execute, isTransient, read, settled } from "../tree/client.js";
import { createCommand, shellLine, verbCommand } from "../tree/commands.js";
import { parseFields } from "../tree/parse.js";
import { announce, announceReply } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { plural, size } from "../ui/format.js";
import { h } from "../vendor/preact.js";
import { creationSteps, ROW_ATTRIBUTES, useNewContainer } from "./container/form.js";
import { planOf } from "./container/rows.js";
import { ImportProgress } from "./import-image.js";
import { offeredFields } from "./offers.js";

const SIZES = {
  Small: { cpus: "1", memory: "1G", disk: "10G" },
  Medium: { cpus: "2", memory: "4G", disk: "20G" },
  Large: { cpus: "4", memory: "8G", disk: "40G" },
};
/** The catalogue has cloud images. */
const CATALOGUE_FORMAT = "qcow2";

/** @type {Resource<ImageView[]>} */
const images = new Resource(() => read("images/json").then(JSON.parse), { subjects: ["images"] });

/** These are no attributes of the VM. @type {Field[]} */
const FIRST_BOOT = [
  { name: "start", control: "choice", default: "yes", help: "whether to start it now" },
  {
    name: "userdata",
    control: "text",
    help: "for cloud-init: #cloud-config or a script",
    formats: ["qcow2", "raw", "iso"],
  },
];

/** @param {CreateProps} props */
export function LaunchDialog({ title, tables, initial }) {
  const ready = useStore(images).data?.filter(({ state }) => state === "ready") ?? [];
  const formats = new Map(ready.map(({ name, format }) => [name, format]));
  const downloads = (useStore(catalogue).data ?? []).map(({ name }) => name).filter((name) => !formats.has(name));
  const groups = { "In this cluster": [...formats.keys()], "Download from the catalogue": downloads };
  /** @type {Record<string, Partial<Field>>} */
  const adjustments = {
    image: { choices: null, groups },
    name: { required: true },
    memory: { help: "such as 512M or 4G" },
    disk: { help: "it can grow later" },
  };
  const own = offeredFields(tables.fields.vms).filter(({ name }) => name !== "fork");
  const fields = [...own.map((field) => ({ ...field, ...adjustments[field.name] })), ...FIRST_BOOT];
  const container = useNewContainer();
  /** @param {string} image */
  const containerImage = (image) => ready.find(({ name, format }) => name === image && format === "oci");

  /** @param {Fields} values */
  const fieldsFor = (values) => {
    const fit = fitting(fields, formats.get(values.image) ?? CATALOGUE_FORMAT);
    if (!containerImage(values.image)) return fit;
    // What was typed before the image was chosen stays in its field.
    return fit.filter(({ name }) => values[name] || ![...ROW_ATTRIBUTES, "publish"].includes(name));
  };

  return h(FormDialog, {
    title,
    submitLabel: "Launch",
    fields: fieldsFor,
    subjects: [{ title: "First boot", attributes: FIRST_BOOT.map(({ name }) => name) }, ...tables.subjects.vms],
    featured: ["image", "name", "cpus", "memory", "disk"],
    layout: (form) => [form.grid(["image", "name"]), sizePicker(form)],
    extra: ({ image, name = "" }) => {
      const chosen = containerImage(image);
      return chosen && container.view(chosen, name);
    },
    initial: { ...SIZES.Small, ...initial },
    toSteps: (assignments) => {
      const { image, name = "", display, storage } = Object.fromEntries(assignments);
      const chosen = containerImage(image);
      if (chosen) {
        const plan = planOf(name, container.rowsFor(chosen));
        return [...creationSteps(plan, { storage }), launchStep([...assignments, ...plan.attributes])];
      }
      if (downloads.includes(image)) return [downloadStep(image), launchStep(assignments)];
      // Most installers use no serial console.
      if (formats.get(image) === "iso" && !display) return [launchStep([...assignments, ["display", "vnc"]])];
      return [launchStep(assignments)];
    },
  });
}

/** @param {import("../forms/dialog.js").FormState} form */
function sizePicker({ values, change, grid }) {
  return el(".sizes", { role: "group", "aria-label": "Size" },
    Object.entries(SIZES).map(([label, preset]) => {
      const isChosen = Object.entries(preset).every(([name, value]) => values[name] === value);
      return el("button", { type: "button", "aria-pressed": isChosen, onClick: () => change(preset) },
        el("strong", label), el("small.muted", `${plural(Number(preset.cpus), "CPU")} · ${size(preset.memory)}`));
    }),
    grid(["cpus", "memory", "disk"]),
  );
}

/** @param {string} name @returns {Step} */
function downloadStep(name) {
  return {
    shell: shellLine(["image", "import", name]),
    activity: `Downloading ${name}`,
    progress: h(ImportProgress, { name }),
    run: async (signal) => {
      // A colleague, or an interrupted attempt, may have begun the download.
      const isUnderWay = images.value.data?.some((image) => image.name === name && image.state === "importing");
      if (!isUnderWay) await commit(createCommand("images", [["name", name], ["catalogue", name]]));
      if (await settled(`images/${name}`, signal) === "ready") return;
      throw new Error(parseFields(await read(`images/${name}/status`)).error);
    },
  };
}

/** @param {Assignment[]} entered @returns {Step} */
function launchStep(entered) {
  const { image = "IMAGE", name = "NAME", userdata = "", start } = Object.fromEntries(entered);
  const attributes = without(entered, "userdata", "start");
  const create = createCommand("vms", attributes);
  const hasUserdata = userdata.trim() !== "";
  const options = hasUserdata ? ["--userdata", "FILE"] : [];
  const launchLine = shellLine(["launch", image, name, ...options], without(attributes, "image", "name"));
  return {
    shell: start === "no" ? create.shell : launchLine,
    activity: start === "no" ? undefined : "Starting the VM",
    isOnNode: start !== "no",
    run: async (_signal, show) => {
      const vm = `vms/${parseInt(await commit(create))}`;
      try {
        if (hasUserdata) await execute({ path: `${vm}/userdata`, line: userdata.replace(/\n$/, "") });
        if (start !== "no") announceReply(`Launch: ${name}`, await call(verbCommand(vm, "start")));
      } catch (error) {
        // The corrected form needs the name again. After an unknown outcome, the VM may be running.
        const isForced = error instanceof CallFailure || !isTransient(error);
        const remove = verbCommand(vm, "delete", isForced ? [["force", "yes"]] : []);
        await callWithoutAsking(remove).catch(() => announce(`${name} was kept`));
        throw error;
      }
      show(vm);
    },
  };
}
