// The form around the policy editor, with which certificates and secrets are stored, and its field for files.

import { Problem } from './api.js';
import { h, render } from './dom.js';
import { checkbox, submitting } from './widgets.js';

/** A larger file is not read: it cannot be a certificate, a key or a secret. */
const FILE_BYTES_MAX = 1 << 20;

/** The sentence with which a customer acknowledges `wider-limits`. */
export const WIDER_LIMITS = 'I accept that this key gets wider limits than another certificate sets for it.';
/** The same for `revoked-machine`. */
export const REVOKED_MACHINE = 'I accept that a revoked machine could open this key.';

/**
 * The editor as a form, next to its preview. `first` and `last` are further fields, around the policy.
 * `save(fields)` receives the API's fields `policy` and `acknowledge`.
 */
export function policyForm(editor, { first, last, label, save }) {
  const errors = h('div', { role: 'alert' });
  const agreed = h('input', { type: 'checkbox' });
  const agreement = checkbox(agreed, 'I accept that fewer data centers hold this key than advised.');
  const risked = h('input', { type: 'checkbox' });
  const risk = checkbox(risked, REVOKED_MACHINE);
  const widened = h('input', { type: 'checkbox' });
  const widening = checkbox(widened, WIDER_LIMITS);
  let [agreedText, submittedText] = [null, null];
  agreement.hidden = risk.hidden = widening.hidden = true;
  editor.onChecked = (check) => {
    // An agreement is valid for one policy only.
    if (editor.text !== agreedText) {
      [agreedText, agreed.checked, risked.checked] = [editor.text, false, false];
      const needs = (word) => check?.verdict === 'needs_acknowledgement' && check.warnings.some((w) => w.code === word);
      [agreement.hidden, risk.hidden] = [!needs('few-holders'), !needs('revoked-machine')];
      [widened.checked, widening.hidden] = [false, true];
      // A late check must not erase the error for the same policy.
      if (editor.text !== submittedText) render(errors);
    }
  };
  const onsubmit = submitting(errors, async () => {
    submittedText = editor.text;
    const acknowledge = agreed.checked && editor.text === agreedText ? ['few-holders'] : [];
    if (risked.checked && editor.text === agreedText) acknowledge.push('revoked-machine');
    if (widened.checked && editor.text === agreedText) acknowledge.push('wider-limits');
    try {
      await save({ policy: editor.text, acknowledge });
    } catch (problem) {
      // A zone can ask for more holders than an operator's check assumes.
      if (problem.code === 'few-holders') [agreedText, agreement.hidden] = [editor.text, false];
      if (problem.code === 'rotation-required') [agreedText, risk.hidden] = [editor.text, false];
      if (problem.code === 'wider-limits') [agreedText, widening.hidden] = [editor.text, false];
      throw problem;
    }
  });
  const title = h('h2', h('label', { for: 'policy' }, 'Policy'));
  const policy = h('div.stack.tight', title, editor.controls, agreement, risk, widening);
  const submit = label && h('button.primary', label);
  return h('div.workbench', h('form.card.stack', { onsubmit }, first, policy, last, errors, submit), editor.preview);
}

/** A field that takes files by drag and drop or from a file chooser. `take(name, bytes)` may throw a `Problem`. */
export function dropField(label, take, { multiple = false } = {}) {
  const errors = h('p.error', { role: 'alert' });
  async function read(files) {
    render(errors);
    for (const file of [...files].slice(0, multiple ? undefined : 1)) {
      try {
        if (file.size > FILE_BYTES_MAX) throw new Problem({ detail: `${file.name} is larger than 1 MiB.` });
        take(file.name, new Uint8Array(await file.arrayBuffer()));
      } catch (problem) {
        render(errors, problem.message);
      }
    }
    input.value = '';
  }
  const input = h('input', { type: 'file', multiple, onchange: () => read(input.files) });
  const hover = (isOver) => (event) => (event.preventDefault(), area.classList.toggle('over', isOver));
  const ondrop = (event) => (hover(false)(event), read(event.dataTransfer.files));
  const text = h('span', label, ', or ', h('span.link', multiple ? 'choose files' : 'choose a file'));
  const area = h('label.drop', { ondragover: hover(true), ondragleave: hover(false), ondrop }, input, text);
  return h('div', area, errors);
}
