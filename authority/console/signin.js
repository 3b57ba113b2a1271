// Signing in: with a token, with the browser's client certificate, or with a one-time link.

import { api } from './api.js';
import { h } from './dom.js';
import { field, note, sentence, submitting } from './widgets.js';

/** The page. `link` is the secret of a one-time link, if the user came with one. */
export function signInPage({ link, reason, onSignedIn }) {
  const errors = h('div', { role: 'alert' });
  const form = (credential, ...children) => {
    const signIn = async () => onSignedIn((await api('POST', '/v1/session', credential())).session);
    return h('form.stack', { onsubmit: submitting(errors, signIn) }, children);
  };
  const token = h('input', { type: 'password', required: true, autocomplete: 'off' });
  // A link needs a click, so that an untrusted link cannot replace a session unnoticed.
  const byLink =
    link &&
    form(
      () => ({ link }),
      h('p', sentence('Continue only if you made this link yourself, with `cinnabar console`.')),
      h('button.primary', 'Sign in with this link'),
    );
  const byToken = form(
    () => ({ token: token.value.trim() }),
    field('Token', token, 'Your zone’s token, or an operator’s token.'),
    h('button', { class: !link && 'primary' }, 'Sign in'),
  );
  return h(
    'div.card.stack.sign-in',
    h('h1', { tabindex: -1 }, 'Sign in'),
    reason && note('info', reason),
    errors,
    byLink && [byLink, h('hr')],
    byToken,
    h('hr'),
    form(() => ({}), h('button', 'Use this browser’s client certificate')),
    h('p.footnote', sentence('Operators can also run `cinnabar console`. It prints a link that signs them in.')),
  );
}
