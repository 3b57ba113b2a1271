// The policy editor without a key: for trying a policy out.

import { h } from './dom.js';
import { PolicyEditor } from './editor.js';
import { policyForm } from './form.js';
import { heading } from './widgets.js';

export async function policyTrial() {
  const editor = await PolicyEditor.open();
  const top = heading('Try a policy', 'See who would hold a key, and how long visitors would wait. Nothing is stored.');
  return { element: h('div.stack', top, policyForm(editor, { save() {} })), refresh: () => editor.refresh() };
}
