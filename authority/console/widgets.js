// The small parts that all views share.

import { h, render } from './dom.js';
import { number, relative, utc } from './words.js';

/** The address of a view. */
export function link(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#/${view}${query && `?${query}`}`;
}

/** A view that is drawn from its data again after each change. `draw` resolves to its children. */
export async function liveView(draw) {
  const element = h('div.stack');
  const refresh = async () => render(element, await draw());
  await refresh();
  return { element, refresh };
}

export function heading(title, summary, ...actions) {
  const text = h('div', h('h1', { tabindex: -1 }, title), summary && h('p.quiet', summary));
  return h('div.heading', text, h('div.actions', actions));
}

export const card = (title, ...children) => h('section.card', title && h('h2', title), children);

export const button = (label, onclick, properties) => h('button', { type: 'button', onclick, ...properties }, label);

/** `tone` is `good`, `warning`, `bad`, `info` or `plain`, here and below. */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

export const note = (tone, ...children) => h(`div.note.${tone}`, h('div', children));

/** A warning if `getAll` did not read the whole list. */
export const partialNote = (items) =>
  items.isPartial && note('warning', `The list is too long. This page covers its first ${number(items.length)} items.`);

export const empty = (text) => h('p.empty', text);

export const time = (value) =>
  h('time', { title: utc(value), datetime: new Date(value).toISOString() }, relative(value));

/** A sentence of the API, in which backticks mark code. */
export const sentence = (text) => text.split('`').map((part, n) => (n % 2 ? h('code', part) : part));

/** An error, in the words of the API. */
export function problemNote(problem, ...more) {
  return note(
    'bad',
    h('p', h('strong', sentence(problem.message)), ' ', problem.code && h('span.code', problem.code)),
    more,
    problem.hint && h('p', sentence(problem.hint)),
  );
}

/** Pairs of name and value. */
export function facts(...pairs) {
  return h(
    'dl.facts',
    pairs.filter(Boolean).map(([name, ...value]) => h('div', h('dt', name), h('dd', value))),
  );
}

/** A table that scrolls sideways if it has to. A column whose name ends with `#` has numbers. */
export function table(name, columns, rows) {
  const align = (n) => ({ class: columns[n].endsWith('#') && 'number' });
  const head = columns.map((column, n) => h('th', { scope: 'col', ...align(n) }, column.replace('#', '')));
  const body = rows.map((cells) =>
    h(
      'tr',
      cells.map((cell, n) => h('td', align(n), cell)),
    ),
  );
  return scrolling(name, h('table', h('thead', h('tr', head)), h('tbody', body)));
}

export const scrolling = (name, child) => h('div.scrolling', { tabindex: 0, role: 'group', 'aria-label': name }, child);

export function field(label, control, help) {
  return h('label.field', h('span', label), control, help && h('small', help));
}

export const checkbox = (input, ...label) => h('label.checkbox', input, h('span', label));

/** A field that narrows a list while the user types. */
export function filterField(label, onChange) {
  const oninput = (event) => onChange(event.target.value.trim().toLowerCase());
  return h('input', { type: 'search', placeholder: label, 'aria-label': label, oninput });
}

/** Links to the neighbours of a numbered page. */
export function pager(view, parameters, { page, per_page: each, total }) {
  const pages = Math.ceil(total / each);
  const to = (target, label) => h('a', { href: link(view, { ...parameters, page: target }) }, label);
  const position = `Page ${number(page)} of ${number(pages)}`;
  return (
    pages > 1 && h('p.pager', page > 1 && to(page - 1, 'Previous'), position, page < pages && to(page + 1, 'Next'))
  );
}

/** Shows the result of an action until the user closes it or opens another view. Without children, it removes it. */
export function announce(...children) {
  const close = button('×', () => announce(), { 'aria-label': 'Close the message', class: 'plain' });
  render(document.getElementById('notice'), children.length > 0 && h('div.notice', h('div', children), close));
}

/** Opens a view, and then shows the result of an action there. */
export function navigate(address, ...message) {
  history.pushState(null, '', address);
  dispatchEvent(new CustomEvent('navigated', { detail: message }));
}

/** The submit handler of a form: one run at a time, and a failure is shown in `errors`. */
export function submitting(errors, action) {
  return async (event) => {
    event.preventDefault();
    const form = event.currentTarget;
    if (form.ariaBusy) return;
    form.ariaBusy = 'true';
    render(errors);
    try {
      await action();
    } catch (problem) {
      render(errors, problemNote(problem));
      errors.scrollIntoView({ block: 'nearest' });
    } finally {
      form.ariaBusy = null;
    }
  };
}
