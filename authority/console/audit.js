// The newest lines of the audit log.

import { get } from './api.js';
import { h, render } from './dom.js';
import { card, empty, filterField, heading, sentence, table } from './widgets.js';
import { utc } from './words.js';

export async function auditLog() {
  let [entries, filter] = [[], ''];
  const content = h('div.audit');
  function draw() {
    const text = ({ actor, action, subject, details }) => [actor, action, subject, ...Object.values(details)].join(' ');
    const rows = entries.filter((entry) => text(entry).toLowerCase().includes(filter)).map(row);
    const columns = ['Line#', 'Time', 'Action', 'Subject', 'Actor'];
    render(content, rows.length > 0 ? table('Audit log', columns, rows) : empty('No line matches.'));
  }
  async function refresh() {
    ({ entries } = await get('/v1/audit'));
    draw();
  }
  await refresh();
  const search = filterField('Filter the lines', (text) => ((filter = text), draw()));
  const top = heading(
    'Audit log',
    'The newest actions on this authority server. Each line is written before its action.',
    search,
  );
  const check = h('p.footnote', sentence('`cinnabar-authority audit-verify` checks the whole log.'));
  return { element: h('div.stack', top, card(null, content, check)), refresh };
}

function row({ seq, time_ms: at, actor, action, subject, details }) {
  const more = Object.entries(details)
    .filter(([, text]) => text)
    .map(([name, text]) => `${name}: ${text}`)
    .join(' · ');
  const about = [shortened('code', subject), more && shortened('small', more)];
  return [seq, h('time', utc(at, 19)), h('strong', action), about, shortened('span', actor)];
}

/** Shows the first digits of ids and hashes, as the command line does. The whole text is the tooltip. */
function shortened(tag, text) {
  return h(tag, { title: text }, text.replace(/\b([0-9a-f]{8})[0-9a-f]{24,}\b/g, '$1..'));
}
