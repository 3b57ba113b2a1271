// A zone's secrets: the list, and the page that stores or replaces one. The API never returns a secret.

import { Problem, api, get, path, policyText } from './api.js';
import { formerHolders } from './certificates.js';
import { confirmAction } from './dialog.js';
import { h, render } from './dom.js';
import { PolicyEditor } from './editor.js';
import { dropField, policyForm } from './form.js';
import { badge, button, card, empty, field, heading, link, liveView, navigate, pager, table } from './widgets.js';
import { count } from './words.js';
import { PAGE_LEN, chooseZone } from './zone.js';

const addressOf = (zone, name) => path`/v1/zones/${zone}/secrets/${name}`;

export async function secretList(context) {
  const { zone, picker } = await chooseZone(context, 'secrets');
  const address = path`/v1/zones/${zone}/secrets?per_page=${PAGE_LEN}&page=${context.parameters.page ?? 1}`;
  return liveView(async () => {
    const page = await get(address);
    const rows = page.secrets.map(({ name, policy, version, exposed }) => [
      h('span', h('a', { href: link('secret', { zone, name }) }, name), exposed && badge('bad', 'exposed')),
      h('code', policy),
      version,
    ]);
    const add = h('a.button.primary', { href: link('secret', { zone }) }, 'Add a secret');
    const list =
      rows.length > 0 ? table('Secrets', ['Name', 'Policy', 'Version#'], rows) : empty('This zone has no secret yet.');
    return [
      heading('Secrets', 'Programs can read a secret only on machines that its policy allows.', picker?.(), add),
      card(null, list, pager('secrets', { zone }, page)),
    ];
  });
}

export async function secretPage(context) {
  const { zone } = await chooseZone(context);
  const stored = context.parameters.name && (await get(addressOf(zone, context.parameters.name)));
  const editor = await PolicyEditor.open(stored ? policyText(stored.policy) : null);
  const name = h('input', { required: true, autocapitalize: 'off', value: stored?.name ?? '' });
  const value = valueField();
  async function save(fields) {
    const address = addressOf(zone, name.value);
    // The same call stores and replaces, and a secret has no undo.
    if (!stored && (await exists(address))) {
      throw new Problem({ detail: 'A secret with this name exists.', hint: 'Open it in the list to replace it.' });
    }
    const { holders, before } = await api('PUT', address, { ...fields, secret: value.base64() });
    const done = `Stored. ${count(holders.count, 'data center')} can open ${name.value}. `;
    navigate(link('secrets', { zone }), done, before && formerHolders(before));
  }
  const first = h(
    'div.stack.tight',
    h('h2', stored ? 'New value' : 'Secret'),
    !stored && field('Name', name),
    value.element,
  );
  const top = stored
    ? heading(
        stored.name,
        `A secret of the zone ${zone}. A new policy needs the value again.`,
        button('Delete', () => remove(stored), { class: 'risky' }),
      )
    : heading('Add a secret', `For the zone ${zone}. Nobody can read it here afterwards.`);
  const element = h('div.stack', top, policyForm(editor, { first, label: 'Save secret', save }));
  const today = async () => (stored ? policyText((await get(addressOf(zone, stored.name))).policy) : null);
  return { element, refresh: async () => editor.refresh(await today()) };
}

async function exists(address) {
  try {
    return Boolean(await get(address));
  } catch (problem) {
    if (problem.code === 'not-found') return false;
    throw problem;
  }
}

/** The value: typed text or a file, whichever came last. */
function valueField() {
  let bytes = new Uint8Array();
  const source = h('small');
  const oninput = () => ((bytes = new TextEncoder().encode(text.value)), render(source));
  const text = h('textarea', { rows: 2, spellcheck: 'false', autocomplete: 'off', oninput });
  const drop = dropField('Drop a file here', (name, content) => {
    [bytes, text.value] = [content, ''];
    render(source, `${name}, ${count(content.length, 'byte')}`);
  });
  return {
    element: [field('Value', text), drop, h('div', { role: 'status' }, source)],
    base64: () => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join('')),
  };
}

function remove({ zone, name }) {
  confirmAction({
    title: `Delete the secret ${name} of the zone ${zone}?`,
    label: 'Delete secret',
    assess: () => ({ effect: h('p', 'Programs can no longer read it. This cannot be undone.') }),
    async perform() {
      const { before } = await api('DELETE', addressOf(zone, name));
      navigate(link('secrets', { zone }), 'Deleted. ', formerHolders(before));
    },
  });
}
