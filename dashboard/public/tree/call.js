// Sends verbs and creates objects. A verb goes through its object's `call` file, which gives the outcome of that write
// (docs/interfaces/http.md).

import { announceWarnings } from "../ui/announcements.js";
import { execute, openSocket, Refusal, write } from "./client.js";
import { parseFields } from "./parse.js";
import { confirmLosses } from "./preview.js";

const UNKNOWN_STATUS = 504;

/** The verb was refused, or its work has failed. After any other error, the outcome is unknown. */
export class CallFailure extends Error {}

/** Chromium delays each handshake by up to 5 s while many are pending, so they take turns. @type {Promise<unknown>} */
let lastHandshake = Promise.resolve();

/** Asks first if the verb has a loss. @type {typeof callWithoutAsking} */
export async function call(command) {
  await confirmLosses([command]);
  return callWithoutAsking(command);
}

/**
 * Writes to `new` or `ctl`, and returns the reply. That has no warnings, so those of the preview are announced.
 * @param {Write} command
 */
export async function commit(command) {
  const { warnings } = await confirmLosses([command]);
  const reply = await execute(command);
  announceWarnings(warnings);
  return reply;
}

/** @param {VerbCommand} command @returns {Promise<Reply>} */
export async function callWithoutAsking(command) {
  const path = `${command.object}/call`;
  const line = `${command.line}\n`;
  return parseReply(await overSocket(path, line) ?? await overPost(path, line));
}

/** Throws unless it is `done`. @param {string} text */
export function parseReply(text) {
  const { done, failed, unknown, created, warning } = parseFields(text);
  if (done !== undefined) return { created, warnings: warning?.split("\n") ?? [] };
  if (!failed) throw new Error(`the outcome is unknown: ${unknown ?? "the connection to the node was lost"}`);
  const [, ...words] = failed.split(" ");
  throw new CallFailure(words.join(" "));
}

/**
 * A call can take hours, and a websocket does not count among a browser's six connections to a host.
 * @param {string} path
 * @param {string} line
 * @returns {Promise<string | undefined>} nothing if the line could not be sent
 */
function overSocket(path, line) {
  return new Promise((resolve) => {
    lastHandshake = lastHandshake.then(() => new Promise((endTurn) => {
      /** @type {string | undefined} */
      let reply;
      const socket = openSocket(path, "rw", { onText: (text) => (reply += text), onEnd: () => resolve(reply) });
      socket.onopen = () => {
        reply = "";
        socket.send(new TextEncoder().encode(line));
      };
      for (const type of ["open", "close"]) socket.addEventListener(type, endTurn);
    }));
  });
}

/** For a proxy without websockets. It also notices an ended session. @param {string} path @param {string} line */
async function overPost(path, line) {
  try {
    return await write(path, line, new AbortController().signal);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    // An error from a proxy or the login check is not a reply.
    if (error.status === UNKNOWN_STATUS || /^failed E[A-Z]+ /m.test(error.message)) return error.message;
    throw error;
  }
}
