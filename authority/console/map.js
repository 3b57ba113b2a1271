// The map: data centers as labelled points on a backdrop of land, and lines between them.
//
// Countries are never shaded: small ones are missing from the outlines, and others have parts on other continents.
// Shape and colour both carry meaning, and a table on the same page has the same facts.

import { h, render } from './dom.js';
import { WORLD_WIDTH, project } from './projection.js';
import { button } from './widgets.js';
import { regionName } from './words.js';
import { signedMs } from './words.js';

/** Room for one label in pixels, without the width of its text. It is large enough for a finger. */
const LABEL = { width: 26, character: 7, height: 26 };
/** Share of the map that labels may cover. With more data centers, the map shows dots until the user zooms in. */
const LABELS_SHARE_MAX = 0.25;
const SPREAD_ROUNDS_MAX = 200;
/** Distance of the outermost data centers from the edge, in pixels. */
const MARGIN = 44;
/** Smallest width that the map shows, in its own units. */
const SPAN_MIN = WORLD_WIDTH / 10;

/**
 * Creates a map. `show(points, routes)` draws it.
 * - A point is a data center of `/v1/map` with `state` (`holds`, `asks` or `unknown`), `label` and perhaps `pressed`.
 * - A route has `from`, `to` and `ms`.
 */
export function worldMap(onPick) {
  const [canvas, zoom] = [h('div.map'), h('div.chips', { role: 'group', 'aria-label': 'Zoom' })];
  let [points, routes, region] = [[], [], null];

  function draw() {
    const regions = [...new Set(points.flatMap((point) => point.regions))].sort();
    const chip = (name) => {
      const choose = () => {
        region = name;
        draw();
      };
      return button(name ?? 'World', choose, {
        'aria-pressed': String(name === region),
        title: name && regionName(name),
      });
    };
    render(zoom, h('small', 'Zoom'), [null, ...regions].map(chip));
    const size = { width: canvas.clientWidth, height: canvas.clientHeight };
    if (size.width === 0) return;
    const view = fit(
      points.filter((point) => !region || point.regions.includes(region)),
      size,
    );
    const spots = points.map((point) => spot(point, view));
    const visible = spots.filter(({ x, y }) => x >= 0 && y >= 0 && x <= size.width && y <= size.height);
    const covered = visible.reduce((sum, { width }) => sum + width * LABEL.height, 0);
    const labelled = covered <= LABELS_SHARE_MAX * size.width * size.height;
    if (labelled) spread(visible, size);
    render(canvas, backdrop(view, size, spots, routes), labelled && visible.map((each) => marker(each, onPick)));
  }

  new ResizeObserver(() => requestAnimationFrame(draw)).observe(canvas);
  return {
    element: canvas,
    /** The title of the map, with the buttons that zoom. */
    head: (title) => h('div.atlas-head', h('h2', title), zoom),
    show(newPoints, newRoutes = []) {
      [points, routes] = [newPoints.filter((point) => point.latitude != null), newRoutes];
      draw();
    },
  };
}

/** Scale and offset with which these points fill the map. */
function fit(points, { width, height }) {
  const positions =
    points.length > 0
      ? points.map(project)
      : [
          { x: -800, y: -400 },
          { x: 900, y: 300 },
        ];
  const range = (axis) => [Math.min, Math.max].map((end) => end(...positions.map((position) => position[axis])));
  const [[left, right], [top, bottom]] = [range('x'), range('y')];
  const scale = Math.min(
    (width - 2 * MARGIN) / Math.max(right - left, SPAN_MIN),
    (height - 2 * MARGIN) / Math.max(bottom - top, 1),
  );
  return { scale, x: (width - (left + right) * scale) / 2, y: (height - (top + bottom) * scale) / 2 };
}

/** A point in pixels: its true position `at`, and the center of its label. */
function spot(point, view) {
  const { x, y } = project(point);
  const at = { x: view.x + x * view.scale, y: view.y + y * view.scale };
  return { point, at, ...at, width: LABEL.width + LABEL.character * point.id.length };
}

/** Moves labels apart until none covers another. */
function spread(spots, { width, height }) {
  for (let round = 0, moved = true; moved && round < SPREAD_ROUNDS_MAX; round++) {
    moved = false;
    spots.forEach((one, n) => {
      for (const other of spots.slice(n + 1)) {
        const [dx, dy] = [other.x - one.x, other.y - one.y || 0.1];
        if (Math.abs(dx) >= (one.width + other.width) / 2 || Math.abs(dy) >= LABEL.height) continue;
        const length = Math.hypot(dx, dy);
        [one.x, one.y] = [one.x - dx / length, one.y - dy / length];
        [other.x, other.y] = [other.x + dx / length, other.y + dy / length];
        moved = true;
      }
      one.x = Math.min(Math.max(one.x, one.width / 2), width - one.width / 2);
      one.y = Math.min(Math.max(one.y, LABEL.height / 2), height - LABEL.height / 2);
    });
  }
}

function backdrop(view, { width, height }, spots, routes) {
  const byId = new Map(spots.map((each) => [each.point.id, each]));
  const arcs = routes.filter(({ from, to }) => byId.has(from) && byId.has(to));
  return h(
    'svg',
    { viewBox: `0 0 ${width} ${height}`, 'aria-hidden': 'true' },
    h('use.land', { href: 'world.svg#land', transform: `translate(${view.x} ${view.y}) scale(${view.scale})` }),
    spots.map(({ at, x, y }) => h('line.leader', { x1: at.x, y1: at.y, x2: x, y2: y })),
    spots.map(({ at, point }) => h(`circle.${point.state}`, { cx: at.x, cy: at.y, r: 2.5 })),
    arcs.map(({ from, to }) => h('path.route', { d: arc(byId.get(from), byId.get(to)) })),
    arcs.map((route) => delay(byId.get(route.from), route.ms, spots)),
  );
}

/** The round trip under the label of a data center, if there is room for it. */
function delay(from, roundTrip, spots) {
  const y = from.y + LABEL.height - 2;
  const isInTheWay = (other) =>
    other !== from && Math.abs(other.x - from.x) < other.width && Math.abs(other.y - y) < LABEL.height;
  return !spots.some(isInTheWay) && h('text.delay', { x: from.x, y }, signedMs(roundTrip));
}

/** A curve that bends northwards. */
function arc(from, to) {
  const rise = Math.abs(to.x - from.x) / 6;
  return `M${from.x} ${from.y}Q${(from.x + to.x) / 2} ${(from.y + to.y) / 2 - rise} ${to.x} ${to.y}`;
}

function marker({ point, x, y }, onPick) {
  return button(point.id, () => onPick(point.id), {
    key: point.id,
    class: `marker ${point.state}${point.silent ? ' silent' : ''}`,
    style: { left: `${x}px`, top: `${y}px` },
    title: point.label,
    'aria-label': point.label,
    'aria-pressed': point.pressed == null ? null : String(point.pressed),
  });
}

/** Explains the symbols. Each entry is a class and its meaning. */
export function legend(...entries) {
  return h(
    'ul.legend',
    entries.filter(Boolean).map(([symbol, meaning]) => h(`li.${symbol}`, meaning)),
  );
}
