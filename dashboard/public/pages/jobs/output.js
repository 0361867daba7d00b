// The live tail of a job's `out` or `err`. It is plain text: escape sequences are shown, not interpreted.

import { isConnected } from "../../live/connection.js";
import { useStore } from "../../live/store.js";
import { abandon, openSocket } from "../../tree/client.js";
import { el } from "../../ui/element.js";
import { card, notice } from "../../ui/layout.js";
import { useScrollToEnd } from "../../ui/scroll-to-end.js";
import { useEffect, useState } from "../../vendor/hooks.js";

const TAIL_CHARS_MAX = 128 * 1024;
const RENDER_DELAY_MS = 100;

/** @typedef {{text: string, isCut?: boolean, hasEnded?: boolean, error?: string}} Tail */

/**
 * Returns the function that stops following.
 * @param {string} path
 * @param {(tail: Tail) => void} onChange
 */
function follow(path, onChange) {
  /** @type {Tail} */
  let tail = { text: "" };
  let timer = 0;
  /** @param {Partial<Tail>} change */
  const update = (change) => {
    tail = { ...tail, ...change };
    timer ||= window.setTimeout(() => {
      timer = 0;
      onChange(tail);
    }, RENDER_DELAY_MS);
  };
  const socket = openSocket(path, "r", {
    onText: (more) => {
      const text = tail.text + more;
      update(text.length > TAIL_CHARS_MAX ? { text: text.slice(-TAIL_CHARS_MAX), isCut: true } : { text });
    },
    onEnd: (error) => update({ hasEnded: true, error }),
  });
  onChange(tail);
  return () => {
    clearTimeout(timer);
    abandon(socket);
  };
}

/** @param {{title: string, path: string, attempt?: string}} props */
export function Output({ title, path, attempt }) {
  const [{ text, isCut, hasEnded, error }, setTail] = useState(/** @type {Tail} */ ({ text: "" }));
  const scrolling = useScrollToEnd(path);
  const hasConnection = useStore(isConnected);
  useEffect(() => (hasConnection ? follow(path, setTail) : undefined), [path, attempt, hasConnection]);

  const download = el("a", { href: `/tree/${path}?nonblock`, download: path.replaceAll("/", "-") }, "Download");
  return card(title,
    [notice(error), text && el("pre.output", { ...scrolling, tabIndex: 0 }, text.replaceAll("\r\n", "\n"))],
    text
      ? el(".row", isCut && el("span.muted", "Only the end is shown"), download)
      : el("span.muted", !error && (hasEnded ? "Empty" : "Nothing yet")),
  );
}
