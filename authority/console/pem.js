// The field for a certificate and its key, and the call that stores them.
//
// Invariant: if the browser can seal the key, no request contains it in clear. The page never shows the key.

import { Problem, api, path } from './api.js';
import { h, render } from './dom.js';
import { dropField } from './form.js';
import { canSeal, sealUpload } from './seal.js';
import { button } from './widgets.js';

const KEYS = /-----BEGIN [A-Z ]*PRIVATE KEY-----[^]*?-----END [A-Z ]*PRIVATE KEY-----/g;
const CERTIFICATES = /-----BEGIN CERTIFICATE-----[^]*?-----END CERTIFICATE-----/g;
/** Attempts to seal, if the policy's key is replaced during the upload. */
const SEAL_TRIES_MAX = 3;

/** A field for a certificate without a key. Nothing else of the file reaches `take`. */
export function certificateFile(take) {
  return dropField('Drop the certificate here', (name, bytes) => {
    const certificates = new TextDecoder().decode(bytes).match(CERTIFICATES);
    if (!certificates) throw new Problem({ detail: `${name} has no certificate in PEM.` });
    take(`${certificates.join('\n')}\n`);
  });
}

/** Files are sorted by their content, so their names and order do not matter, and one file may contain both parts. */
export async function pemFiles(label) {
  const seals = await canSeal();
  const chosen = { certificate: null, key: null };
  const list = h('div', { role: 'status' });
  function draw() {
    const line = (part, title) => {
      const forget = button('Remove', () => ((chosen[part] = null), draw()), {
        class: 'small plain',
        'aria-label': `Remove the ${title.toLowerCase()}`,
      });
      return [
        h('dt', title),
        h('dd', chosen[part] ? [h('code', chosen[part].name), forget] : h('span.quiet', 'no file')),
      ];
    };
    const hasAny = chosen.certificate || chosen.key;
    render(list, hasAny && h('dl.files', line('certificate', 'Certificate'), line('key', 'Private key')));
  }
  function take(name, bytes) {
    const text = new TextDecoder().decode(bytes);
    const [certificates, keys] = [text.match(CERTIFICATES), text.match(KEYS)];
    if (!certificates && !keys) throw new Problem({ detail: `${name} has no certificate and no private key in PEM.` });
    if (keys?.length > 1) throw new Problem({ detail: `${name} has more than one private key.` });
    if (certificates) chosen.certificate = { name, pem: `${certificates.join('\n')}\n` };
    if (keys) chosen.key = { name, pem: `${keys[0]}\n` };
    draw();
  }

  /** Stores a new certificate, or replaces the one with this `id`. The API reports what is missing. */
  async function store(zone, fields, id) {
    const [certificatePem, keyPem] = [chosen.certificate?.pem, chosen.key?.pem];
    const address = path`/v1/zones/${zone}/certificates` + (id ? path`/${id}` : '');
    const send = (key) => api(id ? 'PUT' : 'POST', address, { ...fields, certificate: certificatePem, ...key });
    if (!keyPem || !seals) return send({ private_key: keyPem });
    for (let n = 1; ; n++) {
      try {
        return await send(await sealUpload({ api, zone, policy: fields.policy, certificatePem, keyPem, id }));
      } catch (problem) {
        if (n === SEAL_TRIES_MAX || problem.code !== 'conflict' || problem.pointer !== '/sealed_key') throw problem;
      }
    }
  }

  const protection = seals
    ? 'PEM files. The key is encrypted in this browser, and is not sent in clear.'
    : 'PEM files. This browser cannot encrypt the key, so the authority encrypts it when it arrives.';
  return { element: [dropField(label, take, { multiple: true }), list, h('small', protection)], store };
}
