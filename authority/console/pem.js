// The field for a certificate and its key, and the call that stores them.
//
// Invariant: if the browser can prewrap the key, no request contains it in clear. The page never shows the key.

import { Problem, api, path } from './api.js';
import { h, render } from './dom.js';
import { dropField } from './form.js';
import { canPrewrap, prewrapUpload } from './prewrap.js';
import { button } from './widgets.js';

const KEYS = /-----BEGIN [A-Z ]*PRIVATE KEY-----[^]*?-----END [A-Z ]*PRIVATE KEY-----/g;
const CERTIFICATES = /-----BEGIN CERTIFICATE-----[^]*?-----END CERTIFICATE-----/g;
/** The DER of the extension basicConstraints with `cA` set. It only sorts files: the authority checks the chain. */
const CA_MARK = /\x06\x03\x55\x1d\x13(\x01\x01[^])?\x04[^]\x30[^]\x01\x01\xff/;
/** Attempts to prewrap, if the policy's key is replaced during the upload. */
const PREWRAP_TRIES_MAX = 3;

/** A field for a certificate without a key. Nothing else of the file reaches `take`. */
export function certificateFile(take) {
  return dropField('Drop the certificate here', (name, bytes) => {
    const certificates = new TextDecoder().decode(bytes).match(CERTIFICATES);
    if (!certificates) throw new Problem({ detail: `${name} has no certificate in PEM.` });
    take(`${certificates.join('\n')}\n`);
  });
}

const base64Of = (pem) => pem.replace(/-----[A-Z ]+-----|\s/g, '');

function isCa(pem) {
  try {
    return CA_MARK.test(atob(base64Of(pem)));
  } catch {
    return false;
  }
}

/** The PEM text of these files, with each certificate once; `undefined` if there is none. */
function joined(...files) {
  const all = new Map(files.flatMap((file) => file?.certificates ?? []).map((pem) => [base64Of(pem), pem]));
  return all.size > 0 ? `${[...all.values()].join('\n')}\n` : undefined;
}

/**
 * Files are sorted by their content, so their names do not matter, and one file may contain all parts. Files with only
 * certificates of CAs form the chain, in the order of their arrival.
 */
export async function pemFiles(label) {
  const prewraps = await canPrewrap();
  const chosen = { certificate: null, chain: null, key: null };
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
    const lines = [
      line('certificate', 'Certificate'),
      chosen.chain && line('chain', 'Chain'),
      line('key', 'Private key'),
    ];
    render(list, Object.values(chosen).some(Boolean) && h('dl.files', lines));
  }
  function take(name, bytes) {
    const text = new TextDecoder().decode(bytes);
    const [certificates, keys] = [text.match(CERTIFICATES), text.match(KEYS)];
    if (!certificates && !keys) throw new Problem({ detail: `${name} has no certificate and no private key in PEM.` });
    if (keys?.length > 1) throw new Problem({ detail: `${name} has more than one private key.` });
    if (certificates?.every(isCa)) {
      const earlier = chosen.chain;
      chosen.chain = {
        name: earlier ? `${earlier.name}, ${name}` : name,
        certificates: [...(earlier?.certificates ?? []), ...certificates],
      };
    } else if (certificates) {
      chosen.certificate = { name, certificates };
    }
    if (keys) chosen.key = { name, pem: `${keys[0]}\n` };
    draw();
  }

  /** Stores a new certificate, or replaces the one with this `id`. The API reports what is missing. */
  async function store(zone, fields, id) {
    const [certificatePem, keyPem] = [joined(chosen.certificate, chosen.chain), chosen.key?.pem];
    const address = path`/v1/zones/${zone}/certificates` + (id ? path`/${id}` : '');
    const send = (key) => api(id ? 'PUT' : 'POST', address, { ...fields, certificate: certificatePem, ...key });
    if (!keyPem || !prewraps) return send({ private_key: keyPem });
    const { policy, acknowledge } = fields;
    for (let n = 1; ; n++) {
      try {
        return await send(await prewrapUpload({ api, zone, policy, acknowledge, certificatePem, keyPem, id }));
      } catch (problem) {
        const isOutdated = problem.code === 'conflict' && problem.pointer === '/prewrapped_key';
        if (n === PREWRAP_TRIES_MAX || !isOutdated) throw problem;
      }
    }
  }

  const protection = prewraps
    ? 'PEM files. The key is encrypted in this browser, and is not sent in clear.'
    : 'PEM files. This browser cannot encrypt the key, so the authority encrypts it when it arrives.';
  return { element: [dropField(label, take, { multiple: true }), list, h('small', protection)], store };
}
