// The console's frame: the session, the menu, and the view that the address names.
//
// A view is a function of `{ session, parameters }` that resolves to `{ element, refresh }`.

import { api, get } from './api.js';
import { auditLog } from './audit.js';
import { certificateList, certificatePage, certificateUpload } from './certificates.js';
import { h, render } from './dom.js';
import { keyGenerations } from './keys.js';
import { listen } from './live.js';
import { machineList } from './machines.js';
import { namespaceList } from './namespaces.js';
import { overview } from './overview.js';
import { policyTrial } from './policies.js';
import { replication } from './replication.js';
import { requestForm, requestPage } from './requests.js';
import { roundTrips } from './roundtrips.js';
import { secretList, secretPage } from './secrets.js';
import { signInPage } from './signin.js';
import { announce, button, heading, link, problemNote } from './widgets.js';

/** A view has a `label` in the menu, or belongs `under` one that has. */
const VIEWS = new Map([
  ['overview', { open: overview, label: 'Overview', forOperators: true }],
  ['certificates', { open: certificateList, label: 'Certificates' }],
  ['certificate', { open: certificatePage, under: 'certificates' }],
  ['upload', { open: certificateUpload, under: 'certificates' }],
  ['new-key', { open: requestForm, under: 'certificates' }],
  ['request', { open: requestPage, under: 'certificates' }],
  ['secrets', { open: secretList, label: 'Secrets' }],
  ['secret', { open: secretPage, under: 'secrets' }],
  ['policies', { open: policyTrial, label: 'Try a policy' }],
  ['machines', { open: machineList, label: 'Machines', forOperators: true }],
  ['replication', { open: replication, label: 'Replication', forOperators: true }],
  ['namespaces', { open: namespaceList, label: 'Namespaces', forOperators: true }],
  ['round-trips', { open: roundTrips, label: 'Round trips', forOperators: true }],
  ['keys', { open: keyGenerations, label: 'Keys', forOperators: true }],
  ['audit', { open: auditLog, label: 'Audit', forOperators: true }],
]);

const [main, menu] = [document.querySelector('main'), document.getElementById('menu')];
/** Says why the view is not up to date. */
const trouble = h('div.trouble', { role: 'alert' });
let session = null;
let view = null;
let isLive = false;
let stopListening = null;
/** Counts the views that were opened, so that a slow one does not replace a newer one. */
let turn = 0;

const allowedViews = () => [...VIEWS].filter(([, { forOperators }]) => !forOperators || !session.zone);

/** The view that the address names, or else the first one. */
function addressed() {
  const [name, query] = location.hash.slice(2).split('?');
  const [id, entry] = allowedViews().find(([each]) => each === name) ?? allowedViews()[0];
  return { section: entry.under ?? id, open: entry.open, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

function drawMenu() {
  if (!session) return render(menu);
  const { section } = addressed();
  const item = ([id, { label }]) =>
    label && h('a', { href: link(id), 'aria-current': id === section && 'page' }, label);
  render(
    menu,
    h('nav', { 'aria-label': 'Main' }, allowedViews().map(item)),
    h(
      'div.account',
      h('span.pulse', { class: isLive && 'on' }, isLive ? 'Live' : 'Connecting'),
      h('span', session.zone ? 'Zone ' : 'Operator ', h('strong', session.name)),
      button('Sign out', signOut, { class: 'plain' }),
    ),
  );
}

function display(element) {
  document.querySelector('dialog')?.close();
  render(trouble);
  main.replaceChildren(trouble, element);
  const title = main.querySelector('h1');
  document.title = `${title.textContent} · Cinnabar`;
  title.focus({ preventScroll: true });
  scrollTo(0, 0);
}

async function openView(message = []) {
  if (location.hash.startsWith('#link=')) return start();
  if (!session) return;
  const [mine, { open, parameters }] = [++turn, addressed()];
  view = null;
  main.ariaBusy = 'true';
  drawMenu();
  const opened = await open({ session, parameters }).catch(failedView);
  if (mine !== turn) return;
  view = opened;
  main.ariaBusy = null;
  display(view.element);
  announce(...message);
}

function failedView(problem) {
  const again = button('Try again', () => openView());
  return {
    element: h('div.stack', heading('This page cannot be shown', null, again), problemNote(problem)),
    refresh() {},
  };
}

/** Refreshes the view. Events that arrive in the meantime cause one more refresh, not one each. */
async function refresh() {
  const current = view;
  if (!current) return;
  current.isStale = true;
  if (current.isRefreshing) return;
  current.isRefreshing = true;
  while (current.isStale && current === view) {
    current.isStale = false;
    const problem = await Promise.resolve(current.refresh()).then(
      () => null,
      (error) => error,
    );
    if (current === view) render(trouble, problem && problemNote(problem, h('p', 'This page is not up to date.')));
  }
  current.isRefreshing = false;
}

function enter(signedIn) {
  session = signedIn;
  stopListening = listen({ onChange: refresh, onState: (isOpen) => ((isLive = isOpen), drawMenu()), onEnd: verify });
  return openView();
}

function leave(options) {
  stopListening?.();
  [session, view, isLive, main.ariaBusy] = [null, null, false, null];
  turn++;
  drawMenu();
  announce();
  display(signInPage({ ...options, onSignedIn: enter }));
}

async function signOut() {
  try {
    await api('DELETE', '/v1/session');
    history.replaceState(null, '', location.pathname);
    leave();
  } catch (problem) {
    render(trouble, problemNote(problem, h('p', 'You are still signed in.')));
  }
}

/** Asks whether the session still exists. Only the authority decides that it has ended. */
async function verify() {
  const answer = await get('/v1/session').catch(() => null);
  if (!session || !answer) return;
  if (!answer.session) return leave({ reason: 'Your session has ended. Sign in again to continue.' });
  // Another tab has signed in as somebody else.
  if (answer.session.name !== session.name || answer.session.kind !== session.kind) location.reload();
}

async function start() {
  const secret = location.hash.match(/^#link=(.*)/)?.[1];
  if (secret !== undefined) {
    history.replaceState(null, '', location.pathname);
    return leave({ link: secret });
  }
  const answer = await get('/v1/session').catch((problem) => ({ problem }));
  return answer.session ? enter(answer.session) : leave({ reason: answer.problem?.message });
}

addEventListener('hashchange', () => openView());
addEventListener('navigated', (event) => openView(event.detail));
addEventListener('changed', refresh);
addEventListener('unauthenticated', verify);
// A file that misses its field must not replace the page: it may be a private key.
for (const name of ['dragover', 'drop']) {
  addEventListener(name, (event) => event.dataTransfer.types.includes('Files') && event.preventDefault());
}
start();
