// The measured round trips between data centers as a matrix, coloured by their deviation from the expected ones.

import { getAll } from './api.js';
import { h, render } from './dom.js';
import { legend } from './map.js';
import { button, card, empty, filterField, heading, partialNote, scrolling } from './widgets.js';
import { ms, number, signedMs } from './words.js';

/** Rows, and columns, that are shown at once. */
const SIDE_MAX = 40;
/** A deviation counts from this share of the expected time, the largest first. */
const LEVELS = [
  ['very-slow', 1],
  ['slow', 0.25],
];
/** Smaller deviations are noise, also between neighbours. */
const DEVIATION_MS_MIN = 10;
/** Orders of the rows besides the one by a column. No data center has such an id. */
const [BY_NAME, BY_DEVIATION] = ['From', 'Largest deviation'];

const deviation = (pair) => (pair.expected_ms == null ? 0 : pair.ms - pair.expected_ms);

export async function roundTrips() {
  let [pairs, filter, order] = [[], '', { by: BY_NAME, descending: false }];
  const content = h('div');
  function sort(by) {
    order = { by, descending: order.by === by ? !order.descending : by === BY_DEVIATION };
    draw();
  }
  function draw() {
    const shown = pairs.filter(({ from, to }) => from.includes(filter) || to.includes(filter));
    const grid = shown.length > 0 ? matrix(shown, order, sort) : empty('No round trip has been measured here yet.');
    render(content, grid, partialNote(pairs));
  }
  async function refresh() {
    pairs = await getAll('/v1/round_trips', 'pairs');
    draw();
  }
  await refresh();
  const search = filterField('Filter by data center', (text) => ((filter = text), draw()));
  const top = heading(
    'Round trips',
    'In milliseconds, as machines measure them. Click a column to sort by it.',
    search,
  );
  const symbols = legend(
    ['expected', 'as the distance suggests'],
    ['slow', 'over 25 % slower'],
    ['very-slow', 'over twice as slow'],
  );
  const example = h('p.footnote', '“16 +10” means 16 ms, which is 10 ms more than the distance suggests.');
  return { element: h('div.stack', top, card(null, content, symbols, example)), refresh };
}

function matrix(pairs, order, sort) {
  const rows = [...Map.groupBy(pairs, (pair) => pair.from)].map(([from, own]) => ({
    from,
    cells: new Map(own.map((pair) => [pair.to, pair])),
    worst: Math.max(...own.map(deviation)),
  }));
  rows.sort(comparison(order));
  const targets = [...new Set(pairs.map((pair) => pair.to))].sort();
  const columns = targets.slice(0, SIDE_MAX);
  const head = (name) => {
    const direction = order.by === name && (order.descending ? 'descending' : 'ascending');
    return h(
      'th',
      { scope: 'col', 'aria-sort': direction },
      button(name, () => sort(name), { class: 'plain' }),
    );
  };
  const line = ({ from, cells, worst }) =>
    h(
      'tr',
      h('th', { scope: 'row' }, from),
      columns.map((to) => cell(cells.get(to))),
      h('td', signedMs(worst)),
    );
  const grid = h(
    'table.matrix',
    h('thead', h('tr', [BY_NAME, ...columns, BY_DEVIATION].map(head))),
    h('tbody', rows.slice(0, SIDE_MAX).map(line)),
  );
  const most = Math.max(rows.length, targets.length);
  const rest =
    most > SIDE_MAX && h('p.footnote', `${SIDE_MAX} of ${number(most)} data centers. Sort or filter for others.`);
  return [scrolling('Round trips', grid), rest];
}

/** Rows without a value come last in both directions. */
function comparison({ by, descending }) {
  const value = (row) => (by === BY_NAME ? row.from : by === BY_DEVIATION ? row.worst : row.cells.get(by)?.ms);
  return (one, other) => {
    const [a, b] = [value(one), value(other)];
    if (a === undefined || b === undefined) return (a === undefined) - (b === undefined);
    return ((a > b) - (a < b)) * (descending ? -1 : 1);
  };
}

function cell(pair) {
  if (!pair) return h('td.quiet', '–');
  if (pair.expected_ms == null) return h('td', number(Math.round(pair.ms)));
  const exceeds = ([, share]) => deviation(pair) > Math.max(DEVIATION_MS_MIN, share * pair.expected_ms);
  const [level] = LEVELS.find(exceeds) ?? ['expected'];
  const title = `${pair.from} to ${pair.to}: ${ms(pair.ms)}, expected ${ms(pair.expected_ms)}`;
  const excess = level !== 'expected' && h('small', ` +${number(Math.round(deviation(pair)))}`);
  return h(`td.${level}`, { title }, number(Math.round(pair.ms)), excess);
}
