// What a container's entry point printed before it ended. The console has it too, until the next boot clears that.

import { useFile } from "../../live/resource.js";
import { el } from "../../ui/element.js";
import { card } from "../../ui/layout.js";

/** @param {{object: string}} props */
export function LastOutput({ object }) {
  const { data } = useFile(object, "last-output", String);
  return data ? card("Its last output", el("pre.output", data)) : null;
}
