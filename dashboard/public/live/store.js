// An observable value, and the hook that renders it.

import { useLayoutEffect, useState } from "../vendor/hooks.js";

/** @template T */
export class Store {
  /** @type {Set<(value: T) => void>} */
  listeners = new Set();

  /** @param {T} value */
  constructor(value) {
    this.value = value;
  }

  /** @param {T} value */
  set(value) {
    this.value = value;
    for (const listener of this.listeners) listener(value);
  }

  /**
   * Returns the function that unsubscribes.
   * @param {(value: T) => void} listener
   * @returns {() => void}
   */
  subscribe(listener) {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  }
}

/** @template T @param {Store<T>} store */
export function useStore(store) {
  const [, rerender] = useState(store.value);
  useLayoutEffect(() => store.subscribe(rerender), [store]);
  return store.value;
}
