// The part of the URL's fragment after `?`. A view that is kept there survives a reload, and can be sent to others.

import { useLayoutEffect, useState } from "../vendor/hooks.js";

const readQuery = () => Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")));

/** An empty value removes its key. @returns {[Fields, (change: Fields) => void]} */
export function useQuery() {
  const [query, setQuery] = useState(readQuery);
  useLayoutEffect(() => {
    const follow = () => setQuery(readQuery());
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);

  /** @param {Fields} change */
  const update = (change) => {
    const entries = Object.entries({ ...query, ...change }).filter(([, value]) => value);
    // A value may contain `=`, and is easier to read with it.
    const text = new URLSearchParams(entries).toString().replaceAll("%3D", "=");
    setQuery(Object.fromEntries(entries));
    // Back must leave the page, not undo one keystroke.
    history.replaceState(null, "", location.hash.split("?")[0] + (text && `?${text}`));
  };
  return [query, update];
}
