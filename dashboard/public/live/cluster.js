// The resources that several pages share.

import { reword } from "../forms/wording.js";
import { isNotFound, read } from "../tree/client.js";
import { parseFields, parseObjects, parseTable } from "../tree/parse.js";
import { Resource } from "./resource.js";

/** How often the nodes take a sample. */
export const USAGE_INTERVAL_MS = 10_000;
/** How often the progress of a transfer is read. */
export const PROGRESS_INTERVAL_MS = 1000;
/** Reading one `status` costs about as much as this many rows of a list. */
const ROWS_PER_REQUEST = 200;
/** Half of the browser's connections stay free for the user's actions. */
const CONCURRENT_READS_MAX = 3;
/** One silent node must not hold up the figures of the others. */
const NODE_TIMEOUT_MS = 3000;

/** @param {string} path */
export const readTable = (path) => read(path).then(parseTable);

/**
 * @template N, T
 * @param {N[]} names
 * @param {(name: N) => Promise<T>} readOne
 */
export async function readEach(names, readOne, atOnce = CONCURRENT_READS_MAX) {
  /** @type {T[]} */
  const results = [];
  const remaining = names.entries();
  const work = async () => {
    for (const [index, name] of remaining) results[index] = await readOne(name);
  };
  await Promise.all(Array.from({ length: atOnce }, work));
  return results;
}

/** Returns nothing if the object has been deleted. @param {string} object */
async function readStatus(object) {
  try {
    return parseFields(await read(`${object}/status`));
  } catch (error) {
    if (isNotFound(error)) return undefined;
    throw error;
  }
}

/** A list whose changed rows are replaced by their `status`, which has the same keys. @param {"vms" | "jobs"} kind */
function numberedList(kind) {
  /** @type {import("./resource.js").Loader<Fields[]>} */
  const load = async (update) => {
    const ids = new Set(update?.events.map(({ subject }) => subject.split("/")[1]).filter(Number));
    if (!update || ids.size > 1 + update.previous.length / ROWS_PER_REQUEST) return readTable(`${kind}/list`);
    const changed = await readEach([...ids], (id) => readStatus(`${kind}/${id}`));
    return update.previous
      .filter(({ id }) => !ids.has(id))
      .concat(changed.filter((row) => row !== undefined))
      .sort((a, b) => Number(a.id) - Number(b.id));
  };
  return new Resource(load, { subjects: [kind] });
}

/**
 * One file from each node that is up, by node name. That of an unreachable node is empty.
 * @template T
 * @param {string} file
 * @param {(text: string) => T} parse
 */
function filePerNode(file, parse) {
  const load = async () => {
    const names = (await readTable("nodes/list")).filter(({ state }) => state === "up").map(({ name }) => name);
    const texts = await readEach(names, (name) =>
      read(`nodes/${name}/${file}`, AbortSignal.timeout(NODE_TIMEOUT_MS)).catch(() => ""));
    return new Map(names.map((name, index) => [name, parse(texts[index])]));
  };
  return new Resource(load, { subjects: ["nodes"], everyMs: USAGE_INTERVAL_MS });
}

/** The `status` of each of a few objects, whose figures also change without events. @param {string} kind */
function statusList(kind) {
  const load = async () => {
    const objects = (await readTable(`${kind}/list`)).map(({ name }) => `${kind}/${name}`);
    return (await readEach(objects, readStatus)).filter((status) => status !== undefined);
  };
  return new Resource(load, { subjects: [kind], everyMs: USAGE_INTERVAL_MS });
}

export const storages = statusList("storage");
export const plans = statusList("backups");
export const hostdevs = statusList("hostdevs");
export const vms = numberedList("vms");
export const jobs = numberedList("jobs");
export const nodes = new Resource(() => readTable("nodes/list"), { subjects: ["nodes"] });
export const nodeAddresses = new Resource(async () => {
  const all = parseObjects(await read("nodes/json"));
  return new Map(all.map(({ name, address }) => [name, address]));
}, { subjects: ["nodes"] });
export const images = new Resource(() => read("images/json").then(parseObjects), { subjects: ["images"] });
export const queues = new Resource(() => readTable("jobs/queues/list"), { subjects: ["jobs"] });
export const nodeUsage = filePerNode("usage", parseTable);
export const vmUsage = filePerNode("vm-usage", parseTable);
export const nodeLocal = filePerNode("local", parseFields);
export const pools = new Resource(() => readTable("ipam/list"), { subjects: ["ipam", "vms"] });
export const volumes = new Resource(() => readTable("volumes/list"), { subjects: ["volumes", "vms"] });
export const secrets = new Resource(() => read("secrets/json").then(parseObjects), { subjects: ["secrets"] });
export const catalogue = new Resource(() => readTable("catalogue/list"));

/** @type {Resource<Schema>} */
export const schema = new Resource(() => read("schema").then(JSON.parse).then(reword));
