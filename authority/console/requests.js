// Keys that the platform makes: the form, the page of a request, and the list of open requests.

import { api, get, path, policyText } from './api.js';
import { confirmAction } from './dialog.js';
import { h, render } from './dom.js';
import { PolicyEditor } from './editor.js';
import { policyForm } from './form.js';
import { certificateFile } from './pem.js';
import { badge, button, card, checkbox, facts, field, heading, link } from './widgets.js';
import { navigate, note, problemNote, table, time } from './widgets.js';
import { listed, number } from './words.js';
import { PAGE_LEN, chooseZone } from './zone.js';

const TONES = { waiting: 'plain', ordering: 'info', failed: 'bad', issued: 'good' };
const addressOf = ({ zone, id }) => path`/v1/zones/${zone}/requests/${id}`;

/** The state of an order at the ACME CA. */
export const acmeState = ({ state }) => badge(TONES[state], state);

const condition = ({ acme, exposed }) =>
  exposed ? badge('bad', 'exposed') : acme ? acmeState(acme) : badge('info', 'waits for its certificate');

/** A card with the zone's requests; nothing if there is none. */
export async function requestList(zone) {
  const { requests, total } = await get(path`/v1/zones/${zone}/requests?per_page=${PAGE_LEN}`);
  const rows = requests.map((request) => [
    h('a', { href: link('request', { zone, id: request.id }) }, listed(request.hostnames, 3)),
    h('code', request.policy),
    request.acme ? 'ACME' : 'your own',
    condition(request),
  ]);
  const more = total > PAGE_LEN && h('p.footnote', `The first ${PAGE_LEN} of ${number(total)}.`);
  return rows.length > 0 && card('Requests', table('Requests', ['Host names', 'Policy', 'CA', 'State'], rows), more);
}

/** The form. With the parameter `replaces`, the new key is for that certificate. */
export async function requestForm(context) {
  const { zone } = await chooseZone(context);
  const { replaces } = context.parameters;
  const old = replaces && (await get(path`/v1/zones/${zone}/certificates/${replaces}`));
  const address = path`/v1/zones/${zone}/requests`;
  const [list, editor] = await Promise.all([
    get(`${address}?per_page=1`),
    PolicyEditor.open(old ? policyText(old.policy) : null),
  ]);
  const names = h('input', { required: true, autocapitalize: 'off', value: old?.hostnames.join(' ') ?? '' });
  const acme = h('input', { type: 'checkbox', checked: Boolean(old?.acme) });
  async function save(fields) {
    const hostnames = names.value.split(/[\s,]+/).filter(Boolean);
    const { id } = await api('POST', address, { ...fields, hostnames, replaces, acme: acme.checked });
    navigate(link('request', { zone, id }), 'The key pair is made, and encrypted under the policy.');
  }
  const first = h(
    'div.stack.tight',
    field('Host names', names, 'Separate several names with spaces.'),
    list.acme_available && checkbox(acme, 'Get and renew the certificate automatically, by ACME.'),
  );
  const summary = old
    ? 'The present certificate is served until the new one is stored.'
    : `For the zone ${zone}. You never handle the private key.`;
  const element = h(
    'div.stack',
    heading('Let the platform make the key', summary),
    policyForm(editor, { first, label: 'Make the key', save }),
  );
  return { element, refresh: () => editor.refresh() };
}

export async function requestPage({ parameters: { zone = '', id = '' } }) {
  const [top, errors, steps] = [h('div.stack'), h('div', { role: 'alert' }), h('div.columns')];
  const csr = h('textarea', { readonly: true, rows: 9, 'aria-label': 'Signing request', onfocus: () => csr.select() });
  async function complete(certificate) {
    try {
      const stored = await api('POST', path`/v1/zones/${zone}/certificates`, { certificate });
      navigate(link('certificate', { zone, id: stored.id }), 'Stored.');
    } catch (problem) {
      render(errors, problemNote(problem));
    }
  }
  steps.append(
    card('1. Send this signing request to your CA', csr),
    card('2. Store the certificate that it issues', h('div.stack', certificateFile(complete), errors)),
  );
  async function refresh() {
    const request = await get(addressOf({ zone, id }));
    render(top, details(request));
    steps.hidden = !request.csr || Boolean(request.acme || request.exposed);
    if (csr.value !== request.csr) csr.value = request.csr ?? '';
  }
  await refresh();
  return { element: h('div.stack', top, steps), refresh };
}

function details(request) {
  const { acme, zone, id } = request;
  const open =
    acme?.state === 'issued' && h('a.button', { href: link('certificate', { zone, id }) }, 'Open the certificate');
  return [
    heading(
      `Request for ${listed(request.hostnames, 3)}`,
      null,
      open,
      button('Delete', () => remove(request), { class: 'risky' }),
    ),
    card(
      null,
      facts(
        ['State', condition(request)],
        ['Policy', h('code', request.policy)],
        request.expires_ms && ['Ends', time(request.expires_ms)],
        acme?.next_order_ms && ['Next order', time(acme.next_order_ms)],
      ),
    ),
    acme?.problem && note('bad', acme.problem),
    request.exposed && note('bad', 'A lost machine could open this key. Delete the request, and make a new one.'),
  ];
}

function remove(request) {
  confirmAction({
    title: `Delete the request for ${listed(request.hostnames, 3)}?`,
    label: 'Delete request',
    assess: () => ({ effect: h('p', 'A key that waits is deleted, and renewals end. A stored certificate stays.') }),
    async perform() {
      const { before } = await api('DELETE', addressOf(request));
      navigate(link('certificates', { zone: request.zone }), 'Deleted. ', before?.readable_until.message);
    },
  });
}
