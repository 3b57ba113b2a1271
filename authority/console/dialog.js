// The question before an action that is hard to take back.
//
// Invariant: the action cannot be confirmed before its effect, for the present input, is on the screen.

import { h, render } from './dom.js';
import { announce, button, checkbox, problemNote, submitting } from './widgets.js';

/** Pause in typing after which the effect is assessed again. */
const TYPING_MS = 300;

/**
 * Opens a dialog.
 * - `assess()` resolves to `{ effect, risk }`: the description, and a sentence that the user must agree to, if any.
 *   It resolves to nothing while input is missing. It runs again when the control `watch` changes.
 * - `before` and `after` are controls, shown around the effect.
 * - `perform(agreed)` makes the change.
 */
export function confirmAction({ title, label, before, watch, after, assess, perform }) {
  const [outcome, errors] = [h('div.stack', { 'aria-live': 'polite' }), h('div', { role: 'alert' })];
  const confirm = h('button.danger', { disabled: true }, label);
  const onsubmit = submitting(errors, async () => {
    // A call that was sent cannot be cancelled, and its failure must be seen.
    cancel.disabled = true;
    try {
      await perform(Boolean(outcome.querySelector('input')?.checked));
      dialog.close();
    } catch (problem) {
      if (!dialog.open) announce(h('strong.error', `${label} failed. `), problem.message);
      throw problem;
    } finally {
      cancel.disabled = false;
    }
  });
  const cancel = button('Cancel', () => dialog.close(), { autofocus: !before && !after });
  const form = h('form.stack', { onsubmit }, before, outcome, after, errors, h('div.actions', cancel, confirm));
  const properties = {
    'aria-labelledby': 'question',
    oncancel: (event) => void (cancel.disabled && event.preventDefault()),
    onclose: () => dialog.remove(),
  };
  const dialog = h('dialog', properties, h('h2', { id: 'question' }, title), form);

  let turn = 0;
  async function show(delay) {
    const mine = ++turn;
    confirm.disabled = true;
    await new Promise((resolve) => setTimeout(resolve, delay));
    if (mine !== turn) return;
    try {
      const found = await assess();
      if (mine !== turn) return;
      const agreement =
        found?.risk && checkbox(h('input', { type: 'checkbox', required: true, key: mine }), found.risk);
      render(outcome, found?.effect, agreement);
      confirm.disabled = !found;
    } catch (problem) {
      if (mine === turn) render(outcome, problemNote(problem));
    }
  }

  watch?.addEventListener('input', () => show(TYPING_MS));
  render(outcome, !watch && h('p.quiet', 'Checking the effect…'));
  document.body.append(dialog);
  dialog.showModal();
  show(0);
}
