// A real OpenID provider with its own pages for sign-in and consent: node provider.mjs TOOLS ADDRESS DIRECTORY
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const [tools, address, directory] = process.argv.slice(2);
const { Provider } = await import(`${tools}/node_modules/oidc-provider/lib/index.js`);
const GROUPS = { alice: ["staff", "sre"], bob: ["staff"] };
// Every start has another key.
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const client = {
  client_id: "cinnabar",
  application_type: "native",
  token_endpoint_auth_method: "none",
  redirect_uris: ["http://127.0.0.1/callback"],
};
const provider = new Provider(`https://${address}`, {
  clients: [client],
  jwks: { keys: [{ ...key, kid: randomUUID() }] },
  pkce: { required: () => true },
  claims: { email: ["email"], groups: ["groups"] },
  // Otherwise only the UserInfo endpoint has these claims.
  conformIdTokenClaims: false,
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.org`, groups: GROUPS[sub] }),
  }),
});
const tls = { cert: readFileSync(`${directory}/web.pem`), key: readFileSync(`${directory}/web.key`) };
const [host, port] = address.split(":");
createServer(tls, provider.callback()).listen(port, host, () => console.log("listening"));
