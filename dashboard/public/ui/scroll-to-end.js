// Keeps the end of growing output in view, unless the user has scrolled away from it.

import { useLayoutEffect, useRef } from "../vendor/hooks.js";

/** The view follows new output while it is scrolled this close to the end. */
const FOLLOW_DISTANCE_PX = 24;

/** Returns attributes for the element that scrolls. @param {string} subject another one starts at its end again */
export function useScrollToEnd(subject) {
  const ref = useRef(/** @type {HTMLElement | null} */ (null));
  const isAtEnd = useRef(true);
  useLayoutEffect(() => void (isAtEnd.current = true), [subject]);
  useLayoutEffect(() => {
    if (isAtEnd.current) ref.current?.scrollTo(0, ref.current.scrollHeight);
  });
  /** @param {{currentTarget: HTMLElement}} event */
  const onScroll = ({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
    isAtEnd.current = scrollHeight - scrollTop - clientHeight < FOLLOW_DISTANCE_PX;
  };
  return { ref, onScroll };
}
