// Data centers and their machines, with the actions drain and revoke.

import { drain, revoke, rotationNote, undrain } from './actions.js';
import { get, getAll } from './api.js';
import { h, render } from './dom.js';
import { badge, button, card, empty, filterField, heading, note } from './widgets.js';
import { partialNote, sentence, table, time } from './widgets.js';
import { country, number } from './words.js';

/** Machines that are shown at once. */
const ROWS_MAX = 200;
const TONES = { live: 'good', draining: 'warning', revoked: 'bad', 'not-enrolled': 'plain' };

export async function machineList({ session, parameters }) {
  let [centers, machines, filter] = [[], [], parameters.filter ?? ''];
  const [warnings, lists] = [h('div.stack.tight'), h('div.columns')];
  const matches = (...names) => names.some((name) => name?.toLowerCase().includes(filter));
  function revokeMachine(id) {
    const { data_center: center, state } = machines.find((machine) => machine.id === id);
    const isLast = state === 'live' && centers.some((each) => each.id === center && each.live === 1);
    revoke(id, isLast && center);
  }
  function draw() {
    const shown = machines.filter((machine) => matches(machine.id, machine.data_center, machine.state));
    const ids = new Set(shown.map((machine) => machine.data_center));
    const draining = new Set(
      machines.filter(({ state }) => state === 'draining').map((machine) => machine.data_center),
    );
    render(
      lists,
      machineTable(shown, session.may.includes('revoke') && revokeMachine),
      centerTable(
        centers.filter(({ id }) => ids.has(id)),
        draining,
      ),
    );
  }
  async function refresh() {
    let alarms;
    [{ data_centers: centers }, machines, alarms] = await Promise.all([
      get('/v1/data_centers'),
      getAll('/v1/machines', 'machines'),
      get('/v1/alarms'),
    ]);
    render(warnings, rotationNote(alarms), partialNote(machines));
    warnings.hidden = !warnings.hasChildNodes();
    draw();
  }
  await refresh();
  const search = filterField('Filter by name or state', (text) => ((filter = text), draw()));
  search.value = filter;
  const element = h(
    'div.stack',
    heading(
      'Machines',
      'Revoke a machine that is lost. Drain a data center for maintenance. Both show their effect first.',
      search,
    ),
    !session.may.includes('revoke') &&
      note('info', sentence('A token cannot revoke machines. Sign in with `cinnabar console`.')),
    warnings,
    lists,
  );
  return { element, refresh };
}

function action(verb, id, perform, isRisky) {
  return button(verb, () => perform(id), {
    key: id,
    class: `small${isRisky ? ' risky' : ''}`,
    'aria-label': `${verb} ${id}`,
  });
}

function machineTable(machines, onRevoke) {
  const rows = machines
    .slice(0, ROWS_MAX)
    .map(({ id, data_center: center, state, revoked, report }) => [
      h('code', id),
      center ?? '–',
      [badge(TONES[state] ?? 'plain', state.replace('-', ' ')), revoked && h('span.quiet', ` ${revoked.reason}`)],
      report?.generation ?? '–',
      report ? time(report.at_ms) : h('span.quiet', 'none'),
      onRevoke && !revoked && action('Revoke', id, onRevoke, true),
    ]);
  const columns = ['Machine', 'Data center', 'State', 'Generation#', 'Last report', 'Action#'];
  return card(
    'Machines',
    h('div.machines', rows.length > 0 ? table('Machines', columns, rows) : empty('No machine matches.')),
    machines.length > ROWS_MAX && h('p.footnote', `And ${number(machines.length - ROWS_MAX)} more. Use the filter.`),
  );
}

function centerTable(centers, draining) {
  const share = (live, machines) => (machines > 0 ? `${live} of ${machines}` : h('span.quiet', 'none'));
  const rows = centers.map(({ id, country: code, machines, live, silent }) => [
    [h('code', id), h('span.quiet', ` ${country(code)}`)],
    draining.has(id) ? badge('warning', 'draining') : silent ? badge('bad', 'silent') : share(live, machines),
    draining.has(id) ? action('Take back', id, undrain) : live > 0 && action('Drain', id, drain),
  ]);
  return card('Data centers', table('Data centers', ['Data center', 'Live', 'Action#'], rows));
}
