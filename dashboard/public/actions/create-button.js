// The button that creates an object. Its form is loaded on demand, so that the overview does not wait for it.

import { schema } from "../live/cluster.js";
import { useStore } from "../live/store.js";
import { announce } from "../ui/announcements.js";
import { el } from "../ui/element.js";
import { icon } from "../ui/icons.js";
import { mayCreate } from "./offers.js";

/** @type {Record<CreatedKind, string>} */
const TITLES = {
  vms: "New VM",
  jobs: "New job",
  images: "Import image",
  users: "New user",
  volumes: "New volume",
  storage: "Add Ceph pool",
  backups: "New plan",
  ipam: "New pool",
  hostdevs: "New hostdev",
  secrets: "New secret",
};

/** @param {{kind: CreatedKind, isSecondary?: boolean, initial?: Fields}} props */
export function CreateButton({ kind, isSecondary, initial }) {
  const tables = useStore(schema).data;
  const onClick = () => import("./create.js").then(
    ({ openCreateForm }) => tables && openCreateForm(kind, { title: TITLES[kind], tables, initial }),
    () => announce("The form could not be loaded", ["Reload the page when the node is reachable."]),
  );
  return mayCreate(kind) && el(isSecondary ? "button.button" : "button.button.primary",
    { disabled: !tables, onClick }, icon("add"), TITLES[kind]);
}
