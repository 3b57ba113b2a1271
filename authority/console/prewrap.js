// Prewraps a private key in the browser, so that the authority receives it only encrypted.
//
// Flow: the key is read; the authority offers the public key of the policy; the key is wrapped to it with HPKE, and
// signs the result. docs/formats.md#prewrapped-upload describes every byte.
// Invariant: no request contains the key in clear, and a key that does not belong to the certificate is not sent at all.
// Source: RFC 9180 (base mode, X25519, HKDF-SHA256, ChaCha20-Poly1305) and RFC 8439. WebCrypto has all parts except
// ChaCha20-Poly1305, which is written here. It encrypts one message under each key, and never decrypts.

const subtle = globalThis.crypto?.subtle;
const bytes = (text) => new TextEncoder().encode(text);
const join = (...parts) => Uint8Array.from(parts.flatMap((part) => [...part]));
const fromHex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
const toHex = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, '0')).join('');
const toBase64 = (data) => btoa(String.fromCharCode(...data));
const toNumber = (data) => data.reduceRight((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
const littleEndian = (number, length) =>
  Uint8Array.from({ length }, (_, n) => Number((BigInt(number) >> BigInt(8 * n)) & 255n));
const lengthPrefixed = (parts) => join(...parts.flatMap((part) => [littleEndian(part.length, 4), part]));

/** Can this browser prewrap keys? It needs a secure context and X25519. */
export async function canPrewrap() {
  try {
    await subtle.generateKey('X25519', false, ['deriveBits']);
    return true;
  } catch {
    return false;
  }
}

/**
 * Returns the fields that replace `private_key` in an upload with the same certificate and policy. `id` names the
 * certificate that the upload replaces. Throws the problems of `api`, and errors with the same fields for the key.
 */
export async function prewrapUpload({ api, zone, policy, acknowledge, certificatePem, keyPem, id, dryRun }) {
  if (certificatePem?.includes('PRIVATE KEY')) {
    const refused = problem('certificate-malformed', 'The certificate contains a private key.', 'Remove the key from it.');
    throw Object.assign(refused, { pointer: '/certificate' });
  }
  const { key, pkcs8, fingerprint, signing } = await readKey(keyPem);
  const path = `/v1/zones/${encodeURIComponent(zone)}/certificates:prewrap${dryRun ? '?dry_run=true' : ''}`;
  try {
    const offer = await api('POST', path, { certificate: certificatePem || undefined, policy, acknowledge, id });
    if (offer.key_fingerprint !== fingerprint) {
      throw problem('key-mismatch', 'The private key does not belong to the certificate.', 'Choose its own key file.');
    }
    const context = (domain) =>
      lengthPrefixed([
        bytes(`cinnabar wrapped secret v1 ${domain}`), [1], bytes(offer.cluster), [1], bytes(zone), bytes(offer.id),
        fromHex(fingerprint), fromHex(offer.policy_id), littleEndian(offer.policy_key_version, 4),
      ]);
    // The machines of a policy that was only previewed could open the bytes of a dry run.
    if (dryRun) pkcs8.fill(0);
    const wrapped = join([1], await hpkeSeal(fromHex(offer.policy_key), context('info'), context('aad'), pkcs8));
    const { cluster, policy_id, policy_key_version, policy_key, ticket } = offer;
    const texts = [cluster, zone, offer.id, fingerprint, policy_id, `${policy_key_version}`, policy_key, ticket];
    const opening = bytes(`${' '.repeat(64)}cinnabar sealed key v1\0`);
    const message = join(opening, lengthPrefixed([...texts.map(bytes), wrapped]));
    const signature = new Uint8Array(await subtle.sign(signing, key, message));
    const proof = signing.name === 'ECDSA' ? ecdsaToDer(signature) : signature;
    return { prewrapped_key: { ticket, policy_key, wrapped: toBase64(wrapped), proof: toBase64(proof) } };
  } finally {
    pkcs8.fill(0);
  }
}

function problem(code, detail, hint) {
  return Object.assign(new Error(detail), { code, detail, hint, pointer: '/private_key' });
}

// === Private keys ===

/** The kinds of keys: their parameters in WebCrypto, and their AlgorithmIdentifier in DER. */
const KINDS = [
  [{ name: 'ECDSA', namedCurve: 'P-256', hash: 'SHA-256' }, '301306072a8648ce3d020106082a8648ce3d030107'],
  [{ name: 'ECDSA', namedCurve: 'P-384', hash: 'SHA-384' }, '301006072a8648ce3d020106052b81040022'],
  [{ name: 'RSASSA-PKCS1-v1_5', hash: 'SHA-256' }, '300d06092a864886f70d0101010500'],
  [{ name: 'Ed25519' }, '300506032b6570'],
];

function der(tag, ...parts) {
  const content = join(...parts);
  const { length } = content;
  return join([tag], length < 128 ? [length] : length < 256 ? [0x81, length] : [0x82, length >> 8, length], content);
}

/** Converts r and s from their fixed length to the form of TLS. */
function ecdsaToDer(signature) {
  const integer = (half) => {
    const digits = half.subarray(half.findIndex((byte) => byte !== 0));
    return der(2, digits[0] < 128 ? [] : [0], digits);
  };
  return der(0x30, integer(signature.subarray(0, signature.length / 2)), integer(signature.subarray(signature.length / 2)));
}

/** Removes the public half from an Ed25519 key in version 2 of PKCS #8, which WebCrypto may refuse. */
function toVersion1(pkcs8) {
  const isVersion2 = toHex(pkcs8.subarray(2, 16)) === '020101300506032b657004220420';
  return isVersion2 ? der(0x30, [2, 1, 0], pkcs8.subarray(5, 48)) : pkcs8;
}

/** Reads PKCS #8, PKCS #1 or SEC 1. WebCrypto reads only the first, so the others get its outer structure. */
async function readKey(pem) {
  if (/BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED/.test(pem)) {
    throw problem('key-encrypted', 'The private key is encrypted.', 'Decrypt it: openssl pkey -in FILE');
  }
  const [, older, text] = /-----BEGIN (RSA |EC |)PRIVATE KEY-----([^-]*)-----END/.exec(pem) ?? [];
  if (!text) throw problem('key-malformed', 'The file has no private key in PEM.', 'Choose the key file.');
  for (const [signing, identifier] of KINDS) {
    try {
      const found = Uint8Array.from(atob(text.replace(/\s/g, '')), (character) => character.charCodeAt(0));
      const whole = older ? der(0x30, [2, 1, 0], fromHex(identifier), der(4, found)) : toVersion1(found);
      const key = await subtle.importKey('pkcs8', whole, signing, true, ['sign']);
      const { kty, crv, x, y, n, e } = await subtle.exportKey('jwk', key);
      const publicKey = await subtle.importKey('jwk', { kty, crv, x, y, n, e }, signing, true, ['verify']);
      const digest = await subtle.digest('SHA-256', await subtle.exportKey('spki', publicKey));
      const pkcs8 = new Uint8Array(await subtle.exportKey('pkcs8', key));
      return { key, pkcs8, signing, fingerprint: toHex(new Uint8Array(digest)) };
    } catch {
      // The key is of another kind.
    }
  }
  throw problem('unsupported-key', 'This browser cannot read the private key.', 'Use `cinnabar cert add --prewrap`.');
}

// === HPKE ===

async function hmac(key, data) {
  // An empty salt means zeros (RFC 5869), and WebCrypto refuses an empty key.
  const algorithm = { name: 'HMAC', hash: 'SHA-256' };
  const imported = await subtle.importKey('raw', key.length ? key : new Uint8Array(32), algorithm, false, ['sign']);
  return new Uint8Array(await subtle.sign('HMAC', imported, data));
}

/** LabeledExtract and LabeledExpand of a suite, for at most 32 bytes. */
function labeled(suite) {
  const prefix = (label) => join(bytes('HPKE-v1'), suite, bytes(label));
  return {
    extract: (salt, label, secret) => hmac(salt, join(prefix(label), secret)),
    expand: async (key, label, info, length) =>
      (await hmac(key, join([0, length], prefix(label), info, [1]))).slice(0, length),
  };
}

/** Returns the encapsulated key, the ciphertext and its tag. WebCrypto refuses a shared secret of zeros. */
async function hpkeSeal(recipient, info, aad, plaintext) {
  const pair = await subtle.generateKey('X25519', false, ['deriveBits']);
  const theirs = await subtle.importKey('raw', recipient, 'X25519', true, []);
  const dh = new Uint8Array(await subtle.deriveBits({ name: 'X25519', public: theirs }, pair.privateKey, 256));
  const encapsulated = new Uint8Array(await subtle.exportKey('raw', pair.publicKey));
  const kem = labeled(join(bytes('KEM'), [0, 0x20]));
  const shared = await kem.expand(await kem.extract([], 'eae_prk', dh), 'shared_secret', join(encapsulated, recipient), 32);
  const { extract, expand } = labeled(join(bytes('HPKE'), [0, 0x20, 0, 1, 0, 3]));
  const context = join([0], await extract([], 'psk_id_hash', []), await extract([], 'info_hash', info));
  const secret = await extract(shared, 'secret', []);
  const [key, nonce] = [await expand(secret, 'key', context, 32), await expand(secret, 'base_nonce', context, 12)];
  return join(encapsulated, chaCha20Poly1305(key, nonce, aad, plaintext));
}

// === ChaCha20-Poly1305 ===

/** The words of each quarter round: four columns, then four diagonals. */
const QUARTERS = [0, 1].flatMap((slope) =>
  [0, 1, 2, 3].map((column) => [0, 1, 2, 3].map((row) => 4 * row + ((column + slope * row) % 4))));

/** One block of the key stream, RFC 8439 section 2.3. No branch and no index depends on the key. */
function block(key, counter, nonce) {
  const view = new DataView(join(bytes('expand 32-byte k'), key, littleEndian(counter, 4), nonce).buffer);
  const x = Uint32Array.from({ length: 16 }, (_, n) => view.getUint32(4 * n, true));
  const step = (sum, term, mixed, bits) => {
    x[sum] += x[term];
    x[mixed] ^= x[sum];
    x[mixed] = (x[mixed] << bits) | (x[mixed] >>> (32 - bits));
  };
  for (let round = 0; round < 10; round++) {
    for (const [a, b, c, d] of QUARTERS) {
      step(a, b, d, 16);
      step(c, d, b, 12);
      step(a, b, d, 8);
      step(c, d, b, 7);
    }
  }
  x.forEach((word, n) => view.setUint32(4 * n, word + view.getUint32(4 * n, true), true));
  return new Uint8Array(view.buffer);
}

/**
 * Returns the ciphertext and its tag, RFC 8439 section 2.8. Exported for its test.
 * Poly1305 is not constant time here. It sees only the ciphertext and a one-time key that decrypts nothing.
 */
export function chaCha20Poly1305(key, nonce, aad, plaintext) {
  const stream = join(...Array.from({ length: Math.ceil(plaintext.length / 64) }, (_, n) => block(key, n + 1, nonce)));
  const ciphertext = plaintext.map((byte, n) => byte ^ stream[n]);
  const padded = (data) => join(data, new Uint8Array(-data.length & 15));
  const covered = join(padded(aad), padded(ciphertext), littleEndian(aad.length, 8), littleEndian(ciphertext.length, 8));
  const oneTime = block(key, 0, nonce);
  const r = toNumber(oneTime.subarray(0, 16)) & 0x0ffffffc0ffffffc0ffffffc0fffffffn;
  let sum = 0n;
  for (let at = 0; at < covered.length; at += 16) {
    sum = ((sum + toNumber(covered.subarray(at, at + 16)) + (1n << 128n)) * r) % ((1n << 130n) - 5n);
  }
  return join(ciphertext, littleEndian(sum + toNumber(oneTime.subarray(16, 32)), 16));
}
