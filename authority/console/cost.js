// The cost of a policy, from the answer of `policies:check`: waits, losses, and the role of each data center.

import { h } from './dom.js';
import { badge, card, empty, facts, table } from './widgets.js';
import { count, country, ms, number, regionName, signedMs } from './words.js';

const slowest = (check) => Math.max(0, ...check.details.routes.map((route) => route.ms));

/** The cost in one sentence. */
export function brief(check) {
  const held = `Held by ${number(check.holders.count)} of ${count(check.holders.of, 'data center')}.`;
  return slowest(check) > 0 ? `${held} Up to ${signedMs(slowest(check))} elsewhere.` : held;
}

/** The main figures. `today` is the check of the stored policy, if the text differs from it. */
export function summary(check, today) {
  const { holders, latency, survives } = check;
  const countries = (of) => (of.countries.length > 5 ? number(of.countries.length) : of.countries.join(', '));
  const was = (text) => today && h('small', `saved: ${text}`);
  const survived = (of) =>
    of.any_one_country ? 'any country' : of.any_one_data_center ? 'any data center' : 'nothing';
  return facts(
    ['Holders', `${number(holders.count)} of ${count(holders.of, 'data center')}`, was(today?.holders.count)],
    ['Countries', countries(holders), today && was(countries(today.holders))],
    ['Longest added wait', signedMs(slowest(check)), today && was(signedMs(slowest(today)))],
    ['Survives the loss of', survived(survives), today && was(survived(today.survives))],
    latency.unknown > 0 && ['Not counted', `${count(latency.unknown, 'data center')} without a position`],
  );
}

export function waits({ latency }, today) {
  const before = new Map(today?.latency.regions.map((region) => [region.region, region.extra_ms.p95]));
  const longest = Math.max(1, ...latency.regions.map((region) => region.extra_ms.p95), ...before.values());
  const hasChart = latency.regions.some((region) => Math.round(region.extra_ms.p95) > 0);
  const bar = (kind, value) => h(`span.${kind}`, { style: { width: `${(100 * value) / longest}%` } });
  const rows = latency.regions.map(({ region, local, of, extra_ms: { p50, p95 } }) => [
    regionName(region),
    `${local} of ${of}`,
    signedMs(p50),
    signedMs(p95),
    ...(today ? [before.has(region) ? change(p95 - before.get(region)) : '–'] : []),
    ...(hasChart ? [h('div.bar', { 'aria-hidden': 'true' }, bar('p95', p95), bar('p50', p50))] : []),
  ]);
  const columns = ['Region', 'Holders#', 'Median#', 'p95#', ...(today ? ['Against saved#'] : [])];
  if (hasChart) columns.push('Median (solid), p95 (pale)');
  const basis = latency.basis === 'measured' ? 'The round trips are measured.' : 'Some round trips may be estimates.';
  return card(
    'Added wait for a new connection',
    h(
      'div.waits',
      { class: hasChart && 'charted' },
      rows.length > 0 ? table('Added wait by region', columns, rows) : empty('There are no regions.'),
    ),
    h('p.footnote', `${basis} Resumed sessions need no signature and do not wait.`),
  );
}

function change(difference) {
  if (Math.round(difference) === 0) return h('span.quiet', 'same');
  return badge(difference > 0 ? 'warning' : 'good', signedMs(difference));
}

/** The losses, the worst first. Those of one country share a row if they have the same effect. */
export function losses({ details }, centers) {
  const countryOf = new Map(centers.map((center) => [center.id, center.country]));
  const effect = (loss) => [loss.holders_left, loss.moved, loss.worst_ms].join();
  const groups = Map.groupBy(details.losses, (loss) => `${countryOf.get(loss.name) ?? loss.name} ${effect(loss)}`);
  const worstFirst = [...groups.values()].sort(
    ([a], [b]) => a.holders_left - b.holders_left || b.worst_ms - a.worst_ms,
  );
  const name = (loss, n) => [n > 0 && ' or ', loss.kind === 'country' ? country(loss.name) : h('code', loss.name)];
  const rows = worstFirst.map((same) => [same.map(name), same[0].holders_left, consequence(same[0])]);
  const columns = ['Lost', 'Holders left#', 'Effect'];
  return card('If a data center or a country is lost', h('div.tall', table('Losses', columns, rows)));
}

function consequence({ holders_left: left, moved, worst_ms: worst }) {
  if (left === 0) return badge('bad', 'The key cannot be used anywhere');
  if (moved === 0) return h('span.quiet', 'No other data center is affected');
  return `${count(moved, 'data center asks', 'data centers ask')} another holder, up to ${signedMs(worst)}`;
}

/** The job of a data center in words. */
export function role(holds, route) {
  if (holds) return 'holds the key';
  return route ? `asks ${route.to}, ${ms(route.ms)} ${route.measured ? 'measured' : 'estimated'}` : 'asks a holder';
}

/** The facts of the map as a table, with a box for each data center that does what a click on the map does. */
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
  return card('Every data center', h('div.tall', table('Data centers', columns, rows)));
}
