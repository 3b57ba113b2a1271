// The policy editor: a text, the map that follows it and changes it, and its cost before anything is saved.
//
// Flow: every change of the text goes to `policies:check`, and the answer to the newest text is drawn.

import { checkPolicy, get } from './api.js';
import { toggled } from './clauses.js';
import { brief, dataCenters, losses, role, summary, waits } from './cost.js';
import { h, render } from './dom.js';
import { legend, worldMap } from './map.js';
import { button, card, note, problemNote, sentence } from './widgets.js';
import { country, listed, regionName } from './words.js';

/** Pause in typing after which the text is checked. */
const TYPING_MS = 300;
const PRESET_NAMES = { everywhere: 'Everywhere', us: 'US', eu: 'EU', highest_security: 'Highest security' };

export class PolicyEditor {
  #network;
  /** The stored text, and its check; `null` if nothing is stored. */
  #stored;
  #today = null;
  /** The last text that was checked, with its `check` or its `problem`. */
  #result = {};
  /** The last check that succeeded. It stays on the screen, faded, while the text has an error. */
  #shown = null;
  /** The data center on which a click had no effect, and the text at that time. */
  #unchangeable = {};
  #turn = 0;
  #clicks = Promise.resolve();
  #input = h('textarea', {
    id: 'policy',
    rows: 3,
    spellcheck: 'false',
    autocapitalize: 'off',
    'aria-describedby': 'verdict',
  });
  #presets = h('div.chips', { role: 'group', 'aria-label': 'Presets' });
  #verdict = h('div.stack.tight', { id: 'verdict', 'aria-live': 'polite' });
  #map = worldMap((id) => this.#pick(id));
  #legend = h('div');
  #summary = h('div.figures');
  #tables = h('div.stack');

  /** Called after each check, with its answer or `undefined`. */
  onChecked = () => {};

  static async open(stored = null) {
    const editor = new PolicyEditor();
    const schema = await get('/v1/schema');
    editor.#stored = stored;
    editor.#input.value = stored ?? '';
    editor.#input.placeholder = 'Empty: everywhere';
    editor.#input.oninput = () => editor.#check(TYPING_MS);
    /** The text field with its presets and messages. */
    editor.controls = h('div.stack.tight', editor.#presets, editor.#input, editor.#verdict, help(schema));
    /** The map and the tables. */
    editor.preview = h(
      'div.stack.preview',
      card(null, editor.#map.head('Where the key may be used'), editor.#summary, editor.#map.element, editor.#legend),
      editor.#tables,
    );
    await editor.refresh();
    return editor;
  }

  get text() {
    return this.#input.value;
  }

  /** Does the text differ from the stored one? */
  get isChanged() {
    return this.text.trim() !== this.#stored?.trim();
  }

  /** Reads the network again. `stored` replaces the stored text, and also the typed one unless the user changed it. */
  async refresh(stored = this.#stored) {
    if (!this.isChanged && stored !== this.#stored) this.#input.value = stored;
    this.#stored = stored;
    const today = stored === null ? null : checkPolicy(stored).catch(() => null);
    [this.#network, this.#today] = await Promise.all([get('/v1/map'), today]);
    await this.#check(0);
  }

  async #check(delay) {
    const [turn, text] = [++this.#turn, this.text];
    if (text !== this.#result.text) this.preview.ariaBusy = 'true';
    await new Promise((resolve) => setTimeout(resolve, delay));
    if (turn !== this.#turn) return;
    const answer = !this.isChanged && this.#today ? Promise.resolve(this.#today) : checkPolicy(text);
    const result = await answer.then(
      (check) => ({ text, check }),
      (problem) => ({ text, problem }),
    );
    // A click needs the answer for the present text, even if a newer check of the same text is under way.
    if (text !== this.text) return;
    this.#result = result;
    this.#shown = result.check ?? this.#shown;
    this.#draw();
    this.onChecked(result.check);
  }

  #set(text) {
    this.#input.value = text;
    return this.#check(0);
  }

  /** The holders of the checked text; `undefined` if the text has no meaning. */
  #holders() {
    const { check, problem } = this.#result;
    return problem?.code === 'no-data-center' ? [] : check?.holders.data_centers;
  }

  /** Clicks are handled one after the other, because each builds on the text of the one before. */
  #pick(id) {
    this.#clicks = this.#clicks.then(async () => {
      if (this.text !== this.#result.text) await this.#check(0);
      const [text, holders] = [this.#result.text, this.#holders()];
      if (!holders) return this.#input.focus();
      const changed = await toggled(text, id, holders);
      if (text !== this.text) return;
      await this.#set(changed);
      // A clause without a visible effect must not stay: it would take effect when a restriction ends.
      if (changed === this.text && this.#holders()?.includes(id) === holders.includes(id)) {
        this.#unchangeable = { id, text };
        await this.#set(text);
      }
    });
  }

  #draw() {
    const { text, check, problem } = this.#result;
    const today = this.isChanged ? this.#today : null;
    const preset = (name, policy) =>
      button(name, () => this.#set(policy), { 'aria-pressed': String(policy === text.trim()) });
    render(
      this.#presets,
      this.#network.presets.map(({ id, policy }) => preset(PRESET_NAMES[id] ?? id, policy)),
      this.#stored !== null && preset('Saved policy', this.#stored.trim()),
    );
    this.#input.ariaInvalid = String(Boolean(problem?.span));
    const { id: refused, text: clicked } = this.#unchangeable;
    render(
      this.#verdict,
      problem ? problemNote(problem, problem.span && caret(text, problem.span)) : warnings(check),
      check && today && formerHolders(check, today),
      text === clicked && note('warning', `The text is unchanged: operators keep keys out of ${refused} for now.`),
    );

    const routes = check?.details.routes ?? [];
    const points = describe(this.#network.data_centers, this.#holders(), routes);
    this.#map.show(points, routes);
    const symbols = [
      ['holds', 'holds the key'],
      ['asks', 'asks a holder to sign'],
      ['route', 'nearest holder'],
    ];
    const silent = points.some((point) => point.silent) && ['silent', 'does not report'];
    render(this.#legend, legend(...symbols, silent, ['tip', 'Click a data center to include or exclude it.']));
    const shown = this.#shown;
    render(this.#summary, shown && summary(shown, today));
    const all = dataCenters(points, (id) => this.#pick(id));
    render(this.#tables, shown && [waits(shown, today), losses(shown, points)], all);
    this.preview.classList.toggle('outdated', Boolean(problem));
    this.preview.ariaBusy = null;
  }
}

/** The data centers with their roles, for the map and the table. */
function describe(centers, holders, routes) {
  const routeOf = new Map(routes.map((route) => [route.from, route]));
  return centers.map((center) => {
    const holds = Boolean(holders?.includes(center.id));
    const state = !holders?.length ? 'unknown' : holds ? 'holds' : 'asks';
    const job = state === 'unknown' ? 'no valid policy' : role(holds, routeOf.get(center.id));
    const label = `${center.id}, ${country(center.country)}: ${job}${center.silent ? '; does not report' : ''}`;
    return { ...center, state, role: job, label, pressed: holds };
  });
}

function warnings(check) {
  const silent = `These holders do not report at the moment: ${listed(check.silent)}.`;
  return [
    h('p.quiet', brief(check)),
    check.warnings.map(({ severity, message }) => note(severity, sentence(message))),
    check.silent.length > 0 && note('warning', silent),
  ];
}

/** The warning about data centers that hold the stored key, and would not hold it under the checked policy. */
function formerHolders(check, today) {
  const former = today.holders.data_centers.filter((id) => !check.holders.data_centers.includes(id));
  const text =
    `${listed(former)} may have copied the present key. A new policy cannot take it back. ` +
    'Use a new key if they must not have it.';
  return former.length > 0 && note('warning', text);
}

/** The text with a caret under the error. The span counts bytes of UTF-8. */
function caret(text, { start, end }) {
  const bytes = new TextEncoder().encode(text);
  const part = (from, to) => new TextDecoder().decode(bytes.slice(from, to));
  return h('pre.caret', part(0, start), h('mark', part(start, end) || ' '), part(end));
}

function help({ labels }) {
  const examples = { country: ['two letters, such as DE'], data_center: ['a name on the map'] };
  const values = (name, label) => {
    const all = label.values ?? label.members ?? examples[label.kind];
    return listed(name === 'region' ? all.map(regionName) : all, 20);
  };
  return h(
    'details',
    h('summary', 'How to write a policy'),
    h('p', sentence('Join conditions with `and`, `or`, `not` and parentheses: `region: EU and not country: FR`.')),
    h(
      'ul',
      Object.entries(labels).map(([name, label]) => h('li', h('code', `${name}:`), ' ', values(name, label))),
    ),
  );
}
