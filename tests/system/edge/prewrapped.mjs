// Tests the console's prewrap.js, and uploads keys with it. Arguments: URL, zone, policy, then pairs of certificate and
// key.

import assert from 'node:assert/strict';
import { createCipheriv, randomBytes } from 'node:crypto';
import { readFileSync } from 'node:fs';

// Node.js takes a file that ends in .js for a module only next to a package.json.
const source = readFileSync(new URL('../../../authority/console/prewrap.js', import.meta.url), 'base64');
const { canPrewrap, chaCha20Poly1305, prewrapUpload } = await import(`data:text/javascript;base64,${source}`);
const hex = (text) => Buffer.from(text, 'hex');
const prewrapped = (...args) => Buffer.from(chaCha20Poly1305(...args.map((bytes) => Uint8Array.from(bytes))));

// The test vector of RFC 8439 section 2.8.2. Its tag covers the ciphertext.
const vector = prewrapped(
  Array.from({ length: 32 }, (_, n) => 0x80 + n),
  hex('070000004041424344454647'),
  hex('50515253c0c1c2c3c4c5c6c7'),
  Buffer.from(
    "Ladies and Gentlemen of the class of '99: If I could offer you only one tip for the future, sunscreen would be it.",
  ),
);
assert.deepEqual(vector.subarray(-16), hex('1ae10b594f09e26a7e902ecbd0600691'));

// Every padding, compared with OpenSSL.
for (let length = 0; length < 200; length++) {
  const [key, nonce, aad, plaintext] = [32, 12, length % 37, length].map((size) => randomBytes(size));
  const cipher = createCipheriv('chacha20-poly1305', key, nonce, { authTagLength: 16 }).setAAD(aad);
  const expected = Buffer.concat([cipher.update(plaintext), cipher.final(), cipher.getAuthTag()]);
  assert.deepEqual(prewrapped(key, nonce, aad, plaintext), expected);
}

async function api(method, path, body) {
  const headers = { authorization: `Bearer ${process.env.TOKEN}`, 'content-type': 'application/json' };
  const answer = await fetch(url + path, { method, headers, body: JSON.stringify(body) });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

assert(await canPrewrap());
const [url, zone, policy, ...files] = process.argv.slice(2);
const texts = files.map((file) => readFileSync(file, 'utf8'));
for (let at = 0; at < texts.length; at += 2) {
  const upload = { api, zone, policy, certificatePem: texts[at], keyPem: texts[at + 1] };
  await assert.rejects(prewrapUpload({ ...upload, keyPem: texts[(at + 3) % texts.length] }), { code: 'key-mismatch' });
  await assert.rejects(prewrapUpload({ ...upload, keyPem: texts[at] }), { code: 'key-malformed' });
  await assert.rejects(prewrapUpload({ ...upload, certificatePem: texts[at] + texts[at + 1] }), { pointer: '/certificate' });
  const fields = { certificate: texts[at], policy, acknowledge: ['few-holders'], ...(await prewrapUpload(upload)) };
  await api('POST', `/v1/zones/${zone}/certificates`, fields);
}
// The proxy leaves connections open.
process.exit(0);
