// The cost of a policy, from the answer of `policies:check`: waits, losses, and the role of each data centre.

import { h } from './dom.js';
import { badge, card, empty, facts, table } from './widgets.js';
import { count, country, listed, ms, number, signedMs } from './words.js';

/** The main figures. `today` is the check of the stored policy, if the text differs from it. */
export function summary(check, today) {
  const { holders, latency, survives } = check;
  const slowest = (of) => Math.max(0, ...of.details.routes.map((route) => route.ms));
  const was = (text) => today && h('small', `today: ${text}`);
  const survived = (of) => (of.any_one_country ? 'any country' : of.any_one_data_center ? 'any data centre' : 'nothing');
  return facts(
    ['Holders', `${number(holders.count)} of ${count(holders.of, 'data centre')}`, was(today?.holders.count)],
    ['Countries', listed(holders.countries, 5), today && was(listed(today.holders.countries, 5))],
    ['Longest added wait', signedMs(slowest(check)), today && was(signedMs(slowest(today)))],
    ['Survives the loss of', survived(survives), today && was(survived(today.survives))],
    latency.unknown > 0 && ['Not counted', `${count(latency.unknown, 'data centre')} without a position`],
  );
}

export function waits({ latency }, today) {
  const before = new Map(today?.latency.regions.map((region) => [region.region, region.extra_ms.p95]));
  const longest = Math.max(1, ...latency.regions.map((region) => region.extra_ms.p95), ...before.values());
  const bar = (kind, value) => h(`span.${kind}`, { style: { width: `${(100 * value) / longest}%` } });
  const rows = latency.regions.map(({ region, local, of, extra_ms: { p50, p95 } }) => [
    region,
    `${local} of ${of}`,
    signedMs(p50),
    signedMs(p95),
    ...(today ? [before.has(region) ? change(p95 - before.get(region)) : '–'] : []),
    h('div.bar', { 'aria-hidden': 'true' }, bar('p95', p95), bar('p50', p50)),
  ]);
  const columns = ['Region', 'Holders#', 'Median#', 'p95#', ...(today ? ['Against today#'] : []), 'Median in p95'];
  const basis = latency.basis === 'measured' ? 'The round trips are measured.' : 'Some round trips may be estimates.';
  return card(
    'Added wait for a new connection',
    rows.length > 0 ? table('Added wait by region', columns, rows) : empty('No data centre belongs to a region.'),
    h('p.footnote', `${basis} Resumed sessions need no signature and do not wait.`),
  );
}

function change(difference) {
  if (Math.round(difference) === 0) return h('span.quiet', 'same');
  return badge(difference > 0 ? 'warning' : 'good', signedMs(difference));
}

export function losses({ details }) {
  const worstFirst = details.losses.toSorted((a, b) => a.holders_left - b.holders_left || b.worst_ms - a.worst_ms);
  const rows = worstFirst.map((loss) => [
    loss.kind === 'country' ? country(loss.name) : h('code', loss.name),
    loss.holders_left,
    consequence(loss),
  ]);
  const columns = ['Lost', 'Holders left#', 'Effect'];
  return card('If a data centre or a country is lost', h('div.tall', table('Losses', columns, rows)));
}

function consequence({ holders_left: left, moved, worst_ms: worst }) {
  if (left === 0) return badge('bad', 'The key cannot be used anywhere');
  if (moved === 0) return h('span.quiet', 'No other data centre is affected');
  return `${count(moved, 'data centre asks', 'data centres ask')} another holder, up to ${signedMs(worst)}`;
}

/** The job of a data centre in words. */
export function role(holds, route) {
  if (holds) return 'holds the key';
  return route ? `asks ${route.to}, ${ms(route.ms)} ${route.measured ? 'measured' : 'estimated'}` : 'asks a holder';
}

/** The facts of the map as a table, with a box for each data centre that does what a click on the map does. */
export function dataCenters(points, onPick) {
  const box = ({ id, pressed }) => {
    const onclick = (event) => (event.preventDefault(), onPick(id));
    return h('label.checkbox', h('input', { type: 'checkbox', key: id, checked: pressed, onclick }), h('code', id));
  };
  const rows = points.map((point) => [
    box(point),
    country(point.country),
    point.regions.join(', '),
    [point.role, ' ', point.silent && badge('bad', 'silent')],
  ]);
  const columns = ['Holds the key', 'Country', 'Regions', 'Role'];
  return card('Every data centre', h('div.tall', table('Data centres', columns, rows)));
}
