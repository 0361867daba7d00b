// An OpenID provider on loopback, whose accounts, key and ID tokens a test can change.

import { generateKeyPairSync, sign } from "node:crypto";
import { createServer } from "node:http";
import Provider from "oidc-provider";

export const ISSUER = "http://127.0.0.1:9000";

export const newKey = () => generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey;

export class TestProvider {
  /** The claims of each subject. @type {Record<string, object>} */
  accounts = {};
  /** Changes to the ID tokens. @type {{claims?: object, key?: import("node:crypto").KeyObject} | undefined} */
  fault;
  server = createServer().listen(9000, "127.0.0.1");

  /** @param {string} redirectUrl */
  constructor(redirectUrl) {
    this.redirectUrl = redirectUrl;
    this.restartWithNewKey();
  }

  /** @param {import("oidc-provider").Configuration} [settings] */
  restartWithNewKey(settings) {
    const key = newKey();
    const provider = new Provider(ISSUER, {
      clients: [{ client_id: "blixard", client_secret: "s3+cr/et", redirect_uris: [this.redirectUrl] }],
      jwks: { keys: [key.export({ format: "jwk" })] },
      claims: { profile: ["preferred_username"], email: ["email"], groups: ["groups"] },
      pkce: { required: () => true },
      findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...this.accounts[sub] }) }),
      ...settings,
    });
    provider.use(async (context, next) => {
      await next();
      // Its login form would fetch a font.
      context.set("Content-Security-Policy", "style-src 'none'");
      if (context.path === "/token" && this.fault) {
        context.body.id_token = alter(context.body.id_token, this.fault.claims, this.fault.key ?? key);
      }
    });
    this.server.removeAllListeners("request").on("request", provider.callback());
  }

  stop() {
    this.server.close().closeAllConnections();
  }
}

/** @param {string} token @param {object | undefined} changes @param {import("node:crypto").KeyObject} key */
function alter(token, changes, key) {
  const [header, payload] = token.split(".");
  const claims = { ...JSON.parse(Buffer.from(payload, "base64url").toString()), ...changes };
  const signed = `${header}.${Buffer.from(JSON.stringify(claims)).toString("base64url")}`;
  return `${signed}.${sign("sha256", Buffer.from(signed), key).toString("base64url")}`;
}
