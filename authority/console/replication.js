// The nodes of the store as a tree: each one below the node that feeds it, with its lag.

import { getAll } from './api.js';
import { h } from './dom.js';
import { badge, card, heading, liveView, partialNote, table } from './widgets.js';
import { count, ms, number } from './words.js';

/** Healthy machines that are shown under one node. The others are counted. */
const LEAVES_MAX = 20;
const TONES = { ok: 'good', silent: 'bad', revoked: 'plain' };

export function replication() {
  return liveView(async () => {
    const nodes = await getAll('/v1/nodes', 'nodes');
    const columns = ['Node', 'Role', 'Data center', 'Fed by', 'Health', 'Entries behind#', 'Lag#'];
    return [
      heading('Replication', 'Each node copies the store from the node above it.'),
      partialNote(nodes),
      card(
        null,
        table('Nodes', columns, tree(nodes).map(row)),
        h('p.footnote', 'The lag of a machine is the one at its last report.'),
      ),
    ];
  });
}

/** The lines of the tree from the top: `{ node, guides }`, or `{ more, guides }` for machines that are left out. */
export function tree(nodes) {
  const names = new Set(nodes.map((node) => node.name));
  const fed = Map.groupBy(nodes, (node) => (names.has(node.fed_by) ? node.fed_by : null));
  const [lines, seen] = [[], new Set()];
  // A guide says for each level whether a further line of that level follows.
  function add(node, guides) {
    if (seen.has(node)) return;
    seen.add(node);
    lines.push({ node, guides });
    const children = (fed.get(node.name) ?? []).filter((child) => !seen.has(child));
    const hidden = children.filter((child) => child.health === 'ok' && !fed.has(child.name)).slice(LEAVES_MAX);
    hidden.forEach((child) => seen.add(child));
    const shown = children.filter((child) => !seen.has(child));
    shown.forEach((child, n) => add(child, [...guides, n < shown.length - 1 || hidden.length > 0]));
    if (hidden.length > 0) lines.push({ more: hidden.length, guides: [...guides, false] });
  }
  // Machines name their upstream themselves. Those that form a circle have no root, and come last.
  for (const node of [...nodes.filter(({ role }) => role === 'leader'), ...(fed.get(null) ?? []), ...nodes])
    add(node, []);
  return lines;
}

function row({ node, more, guides }) {
  const guide = (continues, n) =>
    h('span.guide', { class: `${continues ? 'on' : ''} ${n === guides.length - 1 ? 'branch' : ''}` });
  const name = h('span.tree', guides.map(guide), node ? h('code', node.name) : `${count(more, 'more node')}`);
  if (!node) return [name, '', '', '', badge('good', 'ok'), '', ''];
  return [
    name,
    node.role,
    node.data_center ?? '–',
    node.fed_by ?? '–',
    badge(TONES[node.health] ?? 'warning', node.health.replace('-', ' ')),
    node.behind_entries == null ? '–' : number(node.behind_entries),
    node.behind_ms == null ? '–' : ms(node.behind_ms),
  ];
}
