// Filters rows. Words are searched for here; conditions such as tag=prod go to the tree's /select.

import { execute } from "../tree/client.js";
import { splitWords } from "../tree/parse.js";
import { useEffect, useMemo, useState } from "../vendor/hooks.js";
import { useResource } from "./resource.js";

/** A half-typed condition is usually invalid. */
const TYPING_PAUSE_MS = 250;
/** /select gives the numbers of these, and the names of all others. */
const NUMBERED_KINDS = ["vms", "jobs", "operations"];

/**
 * No row is found until the conditions have been answered, so that a bulk action never gets rows that they exclude.
 * @param {string} text
 * @param {{kind?: string, rows: Fields[], columns: Column[]}} table without a kind, conditions are words too
 */
export function useFilter(text, { kind = "", rows, columns }) {
  const words = splitWords(text);
  const conditions = words.filter((word) => kind && word.includes("="));
  const { data: selected, error } = useSelection(kind, conditions.join(" "));
  const found = useMemo(() => {
    const key = NUMBERED_KINDS.includes(kind) ? "id" : "name";
    const searched = words.filter((word) => !conditions.includes(word)).map((word) => word.toLowerCase());
    return (conditions.length > 0 ? rows.filter((row) => selected?.has(row[key])) : rows).filter((row) =>
      searched.every((word) => columns.some((column) => row[column.key]?.toLowerCase().includes(word))));
  }, [rows, text, selected]);
  return { found, error, isPending: conditions.length > 0 && !selected && !error };
}

/** @param {string} kind @param {string} typed @returns {Loaded<Set<string> | undefined>} */
function useSelection(kind, typed) {
  const [conditions, setConditions] = useState(typed);
  useEffect(() => {
    const timer = setTimeout(() => setConditions(typed), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  const load = async () => {
    if (!conditions) return undefined;
    return new Set((await execute({ path: "select", line: `${kind} ${conditions}` })).split("\n"));
  };
  // Operations have no events of their own, and an attachment is an event of the VM.
  const selection = useResource(conditions, load, { subjects: conditions ? [kind, "vms", "volumes"] : [] });
  return conditions === typed ? selection : {};
}
