// What the writes of an open form would take away.

import { useStore } from "../live/store.js";
import { lossesInForm, preview } from "../tree/preview.js";
import { useEffect } from "../vendor/hooks.js";

/** @param {Write[]} writes */
export function useLosses(writes) {
  useEffect(() => {
    let isCurrent = true;
    void preview(writes).then(({ losses }) => isCurrent && lossesInForm.set(losses));
    return () => {
      isCurrent = false;
      lossesInForm.set([]);
    };
  }, [JSON.stringify(writes)]);
  return useStore(lossesInForm);
}
