// Data from the tree that stays current while a component shows it.

import { isNotFound, isTransient, messageOf, read } from "../tree/client.js";
import { useMemo } from "../vendor/hooks.js";
import { changes } from "./connection.js";
import { Store, useStore } from "./store.js";

const RETRY_DELAY_MS = 3000;
/** After a load, the next one waits for this multiple of its duration, so a busy cluster is not read continuously. */
const PAUSE_FACTOR = 4;
const PAUSE_MS_MIN = 250;
const PAUSE_MS_MAX = 30_000;

/**
 * @typedef {object} Triggers
 * @property {string[]} [subjects] events about these objects, or objects below them, cause a load; "" matches all
 * @property {number} [everyMs] for figures that change without an event
 */

/**
 * A loader may apply the events to the previous value. Without an update, it must read everything.
 * @template T
 * @typedef {(update?: {previous: T, events: TreeEvent[]}) => Promise<T>} Loader
 */

/** @template T @extends {Store<Loaded<T>>} */
export class Resource extends Store {
  #load;
  #triggers;
  /**
   * The events since the last load started, or "reset" if the value cannot be updated.
   * @type {TreeEvent[] | "reset"}
   */
  #pending = "reset";
  #isLoading = false;
  #timer = 0;
  #stopWatching = () => {};

  /** @param {Loader<T>} load @param {Triggers} triggers */
  constructor(load, triggers = {}) {
    super({});
    this.#load = load;
    this.#triggers = triggers;
  }

  /** @override @param {(value: Loaded<T>) => void} listener */
  subscribe(listener) {
    const unsubscribe = super.subscribe(listener);
    if (this.listeners.size === 1) {
      this.#stopWatching = changes.subscribe((events) => this.#invalidate(events));
      this.#invalidate("reset");
    }
    return () => {
      unsubscribe();
      if (this.listeners.size === 0) this.#stopWatching();
    };
  }

  /** For a change that causes no event. */
  reload() {
    this.#invalidate("reset");
  }

  /** @param {TreeEvent} event */
  #isRelevant({ subject }) {
    return this.#triggers.subjects?.some((watched) => !watched || `${subject}/`.startsWith(`${watched}/`));
  }

  /** @param {TreeEvent[] | "reset"} events */
  #invalidate(events) {
    if (events === "reset" || this.#pending === "reset") this.#pending = "reset";
    else this.#pending.push(...events.filter((event) => this.#isRelevant(event)));
    if (!this.#isLoading) void this.#loadWhileStale();
  }

  async #loadWhileStale() {
    this.#isLoading = true;
    while (this.listeners.size > 0 && (this.#pending === "reset" || this.#pending.length > 0)) {
      const started = performance.now();
      await this.#loadOnce();
      const pauseMs = Math.min(PAUSE_MS_MAX, Math.max(PAUSE_MS_MIN, PAUSE_FACTOR * (performance.now() - started)));
      await new Promise((resolve) => setTimeout(resolve, this.value.error ? PAUSE_MS_MIN : pauseMs));
    }
    this.#isLoading = false;
  }

  async #loadOnce() {
    const events = this.#pending;
    const { data: previous, error: previousError } = this.value;
    const canUpdate = events !== "reset" && previous !== undefined && !previousError;
    this.#pending = [];
    try {
      this.set({ data: await this.#load(canUpdate ? { previous, events } : undefined) });
      this.#reloadAfter(this.#triggers.everyMs);
    } catch (error) {
      this.set({ data: isTransient(error) ? previous : undefined, error: messageOf(error), isGone: isNotFound(error) });
      this.#reloadAfter(isTransient(error) ? RETRY_DELAY_MS : this.#triggers.everyMs);
    }
  }

  /** @param {number | undefined} delayMs */
  #reloadAfter(delayMs) {
    clearTimeout(this.#timer);
    // A hidden tab gets no animation frames, so it sends no requests.
    if (delayMs) this.#timer = window.setTimeout(() => requestAnimationFrame(() => this.reload()), delayMs);
  }
}

/**
 * A component's own resource, replaced when `key` changes.
 * @template T
 * @param {string} key
 * @param {Loader<T>} load
 * @param {Triggers} triggers
 */
export function useResource(key, load, triggers) {
  return useStore(useMemo(() => new Resource(load, triggers), [key]));
}

/**
 * A file of an object, read again after each of the object's events.
 * @template T
 * @param {string} object such as `vms/3`
 * @param {string} file
 * @param {(text: string) => T} parse
 * @param {Triggers} [triggers]
 */
export function useFile(object, file, parse, triggers) {
  const path = `${object}/${file}`;
  return useResource(path, () => read(path).then(parse), { subjects: [object], ...triggers });
}
