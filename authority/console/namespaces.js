// The namespaces of the store: their usage against their quotas, and their last publish.

import { get } from './api.js';
import { h } from './dom.js';
import { badge, card, empty, heading, liveView, sentence, table, time } from './widgets.js';
import { bytes, listed, number } from './words.js';

/** Share of a quota from which it is marked. */
const NEARLY_FULL = 0.8;
const TONES = { committed: 'good', aborted: 'bad', paused: 'warning' };

export function namespaceList() {
  return liveView(async () => {
    const { namespaces } = await get('/v1/namespaces');
    const columns = ['Namespace', 'Records#', 'Size#', 'History#', 'Writers', 'Last publish'];
    const none = empty(sentence('There is no namespace. `cinnabar namespace create` makes one.'));
    return [
      heading('Namespaces', 'The records of services in the store, against their quotas.'),
      card(null, namespaces.length > 0 ? table('Namespaces', columns, namespaces.map(row)) : none),
    ];
  });
}

function row(space) {
  return [
    h('code', space.name),
    usage(space.records, space.quota_records, number),
    usage(space.bytes, space.quota_bytes, bytes),
    bytes(space.history_bytes),
    listed(space.writers) || '–',
    space.publish ? publish(space.publish) : '–',
  ];
}

function usage(used, quota, format) {
  const mark = used >= quota ? badge('bad', 'full') : used >= NEARLY_FULL * quota && badge('warning', 'nearly full');
  return [mark, ` ${format(used)} of ${format(quota)}`];
}

function publish({ state, author, began_ms: began, reason }) {
  const outcome = badge(TONES[state] ?? 'info', state.replace('-', ' '));
  return [outcome, ' ', time(began), ` by ${author}`, reason && h('div.quiet', reason)];
}
