// Writes a local file to the tree, with bounded memory.

import { openSocket } from "./client.js";

const CHUNK_BYTES = 512 * 1024;
const BUFFERED_BYTES_MAX = 8 * CHUNK_BYTES;
/** A websocket has no event for a drained buffer. */
const DRAIN_POLL_MS = 20;
/** Any other end of the socket aborts the upload. */
const NORMAL_CLOSURE = 1000;

/**
 * @param {string} path
 * @param {Blob} file
 * @param {(sentBytes: number) => void} onProgress
 * @returns {Promise<void>}
 */
export function upload(path, file, onProgress) {
  return new Promise((resolve, reject) => {
    const socket = openSocket(path, "w", { onEnd: (error) => (error ? reject(new Error(error)) : resolve()) });
    socket.onopen = () => send(socket, file, onProgress).then(() => socket.close(NORMAL_CLOSURE), (error) => {
      socket.close();
      reject(error);
    });
  });
}

/**
 * @param {WebSocket} socket
 * @param {Blob} file
 * @param {(sentBytes: number) => void} onProgress
 */
async function send(socket, file, onProgress) {
  let offset = 0;
  while (socket.readyState === WebSocket.OPEN && (offset < file.size || socket.bufferedAmount > 0)) {
    if (offset < file.size && socket.bufferedAmount < BUFFERED_BYTES_MAX) {
      const chunk = await file.slice(offset, offset + CHUNK_BYTES).arrayBuffer();
      socket.send(chunk);
      offset += chunk.byteLength;
    } else {
      await new Promise((resolve) => setTimeout(resolve, DRAIN_POLL_MS));
    }
    onProgress(offset - socket.bufferedAmount);
  }
}
