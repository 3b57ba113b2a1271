// The zone that a view shows: a customer's own, or the one that an operator has chosen.

import { Problem, get } from './api.js';
import { h } from './dom.js';
import { link } from './widgets.js';

/** Entries on a page of a list; the API allows no more. */
export const PAGE_LEN = 50;

let lastChosen = null;

/** Resolves to the zone's id, and for operators a control that opens `view` for another zone. */
export async function chooseZone({ session, parameters }, view) {
  if (session.zone) return { zone: session.zone };
  const { zones, total } = await get(`/v1/zones?per_page=${PAGE_LEN}`);
  const zone = parameters.zone ?? zones.find(({ id }) => id === lastChosen)?.id ?? zones[0]?.id;
  if (!zone) throw new Problem({ detail: 'There is no zone yet.', hint: 'Add one with `cinnabar zone add`.' });
  lastChosen = zone;
  const properties = { value: zone, onchange: (event) => (location.hash = link(view, { zone: event.target.value })) };
  const options = () => zones.map(({ id }) => h('option', id));
  const picker = () =>
    total > zones.length
      ? h(
          'label.inline',
          'Zone',
          // A live update must not replace what is being typed.
          h('input', { onchange: properties.onchange, placeholder: zone, list: 'zones' }),
          h('datalist', { id: 'zones' }, options()),
        )
      : h('label.inline', 'Zone', h('select', properties, options()));
  return { zone, picker };
}
