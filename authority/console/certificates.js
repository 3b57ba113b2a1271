// A zone's certificates: the list, the first upload, and the page of one certificate.

import { api, get, path, policyText } from './api.js';
import { confirmAction } from './dialog.js';
import { h, render } from './dom.js';
import { PolicyEditor } from './editor.js';
import { REVOKED_MACHINE, WIDER_LIMITS, policyForm } from './form.js';
import { pemFiles } from './pem.js';
import { acmeState, requestList } from './requests.js';
import { badge, button, card, checkbox, empty, facts, heading, link, liveView } from './widgets.js';
import { navigate, note, pager, sentence, table, time } from './widgets.js';
import { count, listed, utc } from './words.js';
import { PAGE_LEN, chooseZone } from './zone.js';

const addressOf = ({ zone, id }) => path`/v1/zones/${zone}/certificates/${id}`;
const pageOf = ({ zone, id }) => link('certificate', { zone, id });

export async function certificateList(context) {
  const { zone, picker } = await chooseZone(context, 'certificates');
  const address = path`/v1/zones/${zone}/certificates?per_page=${PAGE_LEN}&page=${context.parameters.page ?? 1}`;
  return liveView(async () => {
    const [page, requests, former] = await Promise.all([get(address), requestList(zone), formerList(zone)]);
    const rows = page.certificates.map((certificate) => [
      h('a', { href: pageOf(certificate) }, listed(certificate.hostnames, 3)),
      certificate.key_type,
      [h('code', certificate.policy), certificate.key_limits && h('small', keyLimits(certificate.key_limits))],
      time(certificate.not_after * 1000),
      condition(certificate),
    ]);
    const upload = h('a.button.primary', { href: link('upload', { zone }) }, 'Upload a certificate');
    const columns = ['Host names', 'Key', 'Policy', 'Expires', 'State'];
    const list = rows.length > 0 ? table('Certificates', columns, rows) : empty('This zone has no certificate yet.');
    return [
      heading(
        'Certificates',
        'Open a certificate to see where its key is, and to change its policy.',
        picker?.(),
        h('a.button', { href: link('new-key', { zone }) }, 'Request a certificate'),
        upload,
      ),
      card(null, list, pager('certificates', { zone }, page)),
      requests,
      former,
    ];
  });
}

/** The certificates that were deleted or replaced last. */
async function formerList(zone) {
  const { certificates, total } = await get(path`/v1/zones/${zone}/former_certificates?per_page=${PAGE_LEN}`);
  const rows = certificates.map(({ hostnames, serial, not_after: end, exposed, revocation, before }) => [
    listed(hostnames, 3),
    h('code', { title: serial }, serial.slice(0, 8)),
    time(end * 1000),
    h('span', { title: before.readable_until.message }, listed(before.could_open, 3)),
    exposed ? badge('bad', revocation?.state === 'revoked' ? 'exposed, revoked' : 'exposed') : '–',
  ]);
  const more = total > rows.length && h('p.footnote', sentence(`\`cinnabar cert former\` lists all ${total}.`));
  const columns = ['Host names', 'Serial', 'Expires', 'Could open it', 'State'];
  return rows.length > 0 && card('Deleted or replaced', table('Deleted or replaced', columns, rows), more);
}

/** The limits that other certificates give the same key pair. */
const keyLimits = ({ policy, served_by: servedBy, min_tls_version: version }) =>
  ` Its key: ${policy}; served by ${servedBy ?? 'all machines'}; TLS ${version} or newer`;

function condition({ not_after: end, renewal_due: isDue, exposed, warnings }) {
  const serious = warnings.filter(({ severity }) => severity === 'warning');
  const isExpired = end * 1000 < Date.now();
  const badges = [
    exposed && badge('bad', 'exposed'),
    isExpired ? badge('bad', 'expired') : isDue && badge('warning', 'renewal due'),
    ...serious.map(({ code }) => badge('warning', code.replaceAll('-', ' '))),
  ];
  return badges.some(Boolean) ? badges : badge('good', 'valid');
}

export async function certificateUpload(context) {
  const { zone, picker } = await chooseZone(context, 'upload');
  const [{ domains }, editor, files] = await Promise.all([
    get(path`/v1/zones/${zone}`),
    PolicyEditor.open(),
    pemFiles('Drop the certificate and its key here'),
  ]);
  async function save(fields) {
    const stored = await files.store(zone, fields);
    navigate(pageOf(stored), `Stored. ${holders(stored)}`);
  }
  const first = h('div.stack.tight', h('h2', 'Certificate and private key'), files.element);
  const element = h(
    'div.stack',
    heading(
      'Upload a certificate',
      `For ${listed(domains)} and its subdomains. The files are not sent before you save.`,
      picker?.(),
    ),
    policyForm(editor, { first, label: 'Save certificate', save }),
  );
  return { element, refresh: () => editor.refresh() };
}

export async function certificatePage({ parameters: { zone = '', id = '' } }) {
  let certificate = await get(addressOf({ zone, id }));
  const [editor, files] = await Promise.all([
    PolicyEditor.open(policyText(certificate.policy)),
    pemFiles('Drop the key or a new certificate here'),
  ]);
  const compromised = h('input', { type: 'checkbox' });
  async function save(fields) {
    // An unchanged text is not sent: it would take back a change that somebody else has just made.
    const policy = editor.isChanged ? fields.policy : undefined;
    const stored = await files.store(zone, { ...fields, policy, compromised: compromised.checked }, certificate.id);
    navigate(pageOf(stored), `Saved. ${holders(stored)} `, stored.before && formerHolders(stored.before));
  }
  const last = h(
    'div.stack.tight',
    h('h2', 'Upload the key again, or a new certificate'),
    h('p.quiet', 'The stored key is encrypted to its policy, so a new policy needs the key again.'),
    files.element,
    checkbox(compromised, 'The old key may be stolen. Do not keep it for “Undo replacement”.'),
  );
  const top = h('div.stack');
  render(top, details(certificate));
  async function refresh() {
    certificate = await get(addressOf(certificate));
    render(top, details(certificate));
    await editor.refresh(policyText(certificate.policy));
  }
  return { element: h('div.stack', top, policyForm(editor, { last, label: 'Save changes', save })), refresh };
}

const holders = ({ holders: { count: some, of } }) => `${some} of ${count(of, 'data center')} can open the key.`;

/** The API's note about data centers that may have copied a key. */
export const formerHolders = ({ note: text, could_open: centers, readable_until: until }) =>
  h('span.caution', sentence(text), ` (${listed(centers)}) `, until.message);

function details(certificate) {
  const { active_on: active, undo_until_ms: undoUntil, not_after: end } = certificate;
  const serious = certificate.warnings.filter(({ severity }) => severity === 'warning');
  return [
    heading(
      listed(certificate.hostnames, 3),
      ['Certificate ', h('code', certificate.id), ` of the zone ${certificate.zone}`],
      undoUntil && button('Undo replacement', () => undo(certificate), { key: 'undo' }),
      h('a.button', { href: link('new-key', { zone: certificate.zone, replaces: certificate.id }) }, 'New key'),
      button('Delete', () => remove(certificate), { key: 'delete', class: 'risky' }),
    ),
    card(
      null,
      facts(
        ['State', condition(certificate)],
        ['Expires', time(end * 1000), h('small', utc(end * 1000))],
        active && [
          'Delivery confirmed by',
          `${active.machines} of ${count(active.of, 'machine')}`,
          h('small', active.machines < active.of ? 'waiting for the next reports' : 'all that hold the key'),
        ],
        ['Key', certificate.key_type, h('small', `TLS ${certificate.min_tls_version} or newer`)],
        ['Issuer', certificate.issuer],
        ['Changed', time(certificate.modified_ms)],
        certificate.acme && ['Renewal by ACME', acmeState(certificate.acme)],
        certificate.before && [
          'Under earlier policies',
          listed(certificate.before.could_open),
          h('small', certificate.before.readable_until.message),
        ],
        certificate.served_by && ['Served by', h('code', certificate.served_by)],
        certificate.key_limits && [
          'Wider limits',
          keyLimits(certificate.key_limits),
          h('small', `through ${listed(certificate.key_limits.certificates)}`),
        ],
        certificate.key_servers && ['Key servers', listed(certificate.key_servers)],
        certificate.hostnames.length > 3 && ['All names', certificate.hostnames.join(', ')],
      ),
    ),
    certificate.exposed && note('warning', 'A lost machine may know this key. Replace it, and revoke the certificate.'),
    serious.map(({ message }) => note('warning', sentence(message))),
  ];
}

/** The acknowledgements that overcome a refusal of an undo, by the problem's code. */
const UNDO_RISKS = new Map([
  ['rotation-required', { word: 'revoked-machine', risk: REVOKED_MACHINE }],
  ['wider-limits', { word: 'wider-limits', risk: WIDER_LIMITS }],
]);

/** `refusal` is the problem of the last attempt, and `accepted` has the acknowledgements that were sent with it. */
function undo(certificate, refusal, accepted = []) {
  const { word, risk } = UNDO_RISKS.get(refusal?.code) ?? {};
  const effect = [
    h('p', 'The previous certificate returns, with its key and its policy. The present one is deleted.'),
    h('p.quiet', `This is possible until ${utc(certificate.undo_until_ms)}.`),
  ];
  confirmAction({
    title: 'Undo the last replacement?',
    label: 'Undo replacement',
    assess: () => (refusal ? { effect: h('p', sentence(refusal.message)), risk } : { effect }),
    async perform(agreed) {
      const words = agreed ? [...accepted, word] : accepted;
      const address = `${addressOf(certificate)}/undo${words.length > 0 ? `?acknowledge=${words.join(',')}` : ''}`;
      try {
        navigate(pageOf(await api('POST', address)), 'Brought back.');
      } catch (problem) {
        if (!UNDO_RISKS.has(problem.code)) throw problem;
        undo(certificate, problem, words);
      }
    },
  });
}

function remove(certificate) {
  const effect = h('p', 'Visitors get another certificate for these names if there is one. This cannot be undone.');
  confirmAction({
    title: `Delete the certificate for ${listed(certificate.hostnames, 3)}?`,
    label: 'Delete certificate',
    assess: () => ({ effect }),
    async perform() {
      const { before } = await api('DELETE', addressOf(certificate));
      navigate(link('certificates', { zone: certificate.zone }), 'Deleted. ', formerHolders(before));
    },
  });
}
