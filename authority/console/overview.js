// The operators' first page: standing warnings, the data centers, and the canaries.

import { get } from './api.js';
import { h, render } from './dom.js';
import { legend, worldMap } from './map.js';
import { badge, card, empty, facts, heading, link, note, sentence, table } from './widgets.js';
import { count, country, listed, number } from './words.js';

export async function overview() {
  const map = worldMap((id) => (location.hash = link('machines', { filter: id })));
  const [figures, warnings, probes] = [h('div.totals'), h('div.stack.tight'), h('div')];
  async function refresh() {
    const calls = ['map', 'data_centers', 'alarms', 'canaries', 'rotation', 'certificates?per_page=1'];
    const [network, centers, alarms, canaries, rotation, certificates] = await Promise.all(
      calls.map((call) => get(`/v1/${call}`)),
    );
    map.show(network.data_centers.map(point));
    render(figures, totals(centers.data_centers, canaries, rotation, certificates));
    render(warnings, standingWarnings(alarms, rotation));
    render(probes, canaryTable(canaries));
  }
  await refresh();
  const symbols = legend(
    ['holds', 'reports'],
    ['silent', 'does not report'],
    ['tip', 'Click one to see its machines.'],
  );
  const element = h(
    'div.stack',
    heading(
      'Overview',
      'Customers’ keys are on every machine, encrypted. A policy decides which machines can open them.',
      h('a.button', { href: link('machines') }, 'Revoke or drain'),
      h('a.button.primary', { href: link('upload') }, 'Upload a certificate'),
    ),
    h(
      'div.columns.even',
      card(null, map.head('Data centers'), map.element, symbols),
      h('div.stack', card(null, figures), card('Standing warnings', warnings)),
    ),
    card(
      'Canaries',
      probes,
      h('p.footnote', 'Every machine requests a test signature for each profile once a minute.'),
    ),
  );
  return { element, refresh };
}

function point(center) {
  const label = `${center.id}, ${country(center.country)}: ${center.silent ? 'does not report' : 'reports'}`;
  return { ...center, state: 'holds', label };
}

function totals(centers, { machines, silent }, { generation }, { total }) {
  const equipped = centers.filter((center) => center.machines > 0);
  const serving = equipped.filter((center) => center.live > 0 && !center.silent);
  const others = centers.length - equipped.length;
  return facts(
    [
      'Data centers that serve',
      `${number(serving.length)} of ${number(equipped.length)}`,
      others > 0 && h('small', `and ${number(others)} without machines`),
    ],
    ['Machines that report', `${number(machines - silent)} of ${number(machines)}`],
    ['Certificates', number(total)],
    ['Key generation', generation],
  );
}

const waitsOf = ({ waits_for: waits }) => listed(waits.map(({ machine, reason }) => machine ?? reason));

function standingWarnings({ alarms }, { rotation, restriction }) {
  const toKeys = h('a', { href: link('keys') }, 'A rotation');
  const notes = [
    ...alarms.map((alarm) => note('warning', sentence(alarm))),
    restriction?.finished && note('info', 'All keys are restricted to ', h('code', restriction.policy), '.'),
    restriction?.finished === false &&
      note('warning', sentence(`A restriction is not finished. It waits for ${waitsOf(restriction)}.`)),
    rotation && !rotation.ended_on && note('info', toKeys, ` to generation ${rotation.generation} has not ended yet.`),
  ];
  return notes.some(Boolean) ? notes : note('good', 'Nothing needs attention.');
}

function canaryTable({ profiles }) {
  if (profiles.length === 0) return empty('There are no canaries.');
  const rows = profiles.map((profile) => [
    profile.profile,
    h('code', profile.policy),
    share(profile.hours_2),
    share(profile.hours_24),
    share(profile.days_31),
    listed(profile.worst.map((worst) => worst.data_center)) || h('span.quiet', 'none'),
  ]);
  return table('Canaries', ['Profile', 'Policy', '2 hours#', '24 hours#', '31 days#', 'Failures in'], rows);
}

function share({ probes, signed }) {
  if (probes === 0) return h('span.quiet', 'no probes');
  // Rounded down, so that a single failure never shows as 100 %.
  const percent = `${Math.floor((10_000 * signed) / probes) / 100} %`;
  return [h('span.quiet', `${count(probes, 'probe')} `), badge(signed === probes ? 'good' : 'warning', percent)];
}
