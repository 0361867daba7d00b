// A reverse proxy on port 443 for the node on port 5680.

import { readFileSync } from "node:fs";
import { request } from "node:http";
import { createServer } from "node:https";

export class TestProxy {
  /** Caddy passes `Host` on, and nginx does not. */
  keepsHost = true;

  /** @param {string} identity a PEM file with a key and a certificate */
  constructor(identity) {
    const pem = readFileSync(identity);
    this.server = createServer({ key: pem, cert: pem }, (incoming, outgoing) => {
      const { method } = incoming;
      const headers = { ...incoming.headers, host: this.keepsHost ? incoming.headers.host : "127.0.0.1:5680" };
      const forwarded = request(`http://127.0.0.1:5680${incoming.url}`, { method, headers, agent: false });
      forwarded.on("response", (reply) => reply.pipe(outgoing.writeHead(reply.statusCode ?? 502, reply.headers)));
      forwarded.on("error", () => outgoing.destroy());
      outgoing.on("close", () => forwarded.destroy());
      incoming.pipe(forwarded);
    }).listen(443, "127.0.0.1");
  }
}
