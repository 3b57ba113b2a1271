// The generations of the system keys, the progress of a rotation, and the restriction.

import { lift, restrict, rotationNote } from './actions.js';
import { get, getAll } from './api.js';
import { h } from './dom.js';
import { badge, button, card, empty, facts, heading, liveView, note } from './widgets.js';
import { partialNote, sentence, table, time } from './widgets.js';
import { listed, number } from './words.js';

/** The steps of a rotation in their order. */
const STEPS = {
  issue: 'Issue machine keys',
  switch: 'Switch',
  renew: 'Renew policy keys',
  wrap: 'Wrap customers’ keys',
  prove: 'Collect proofs',
  destroy: 'Destroy the old generation',
};
const TONES = { 'under-way': 'info', paused: 'warning', ended: 'good', cancelled: 'plain' };

export function keyGenerations({ session }) {
  return liveView(async () => {
    const [status, restriction, alarms, machines] = await Promise.all([
      get('/v1/rotation'),
      get('/v1/restriction'),
      get('/v1/alarms'),
      getAll('/v1/machines', 'machines'),
    ]);
    const side = h(
      'div.stack',
      generations(status, machines),
      restrictionCard(restriction, session.may.includes('restrict')),
    );
    const how = sentence('The console cannot start or change a rotation. Use `cinnabar rotate start`.');
    return [
      heading('Keys', `Generation ${status.generation} of the system keys is in use.`),
      rotationNote(alarms),
      partialNote(machines),
      h('div.columns', card('Rotation', h('div.stack', rotation(status.rotation)), h('p.footnote', how)), side),
    ];
  });
}

function rotation(view) {
  if (!view) return empty('There has been no rotation yet.');
  const reasons = {
    routine: 'routine',
    machines: `loss of ${listed(view.machines)}`,
    compromised: 'a key may be known',
  };
  const steps = Object.keys(STEPS);
  const reached = view.step === 'done' ? steps.length : steps.indexOf(view.step);
  const item = (step, n) =>
    h('li', { class: n < reached && 'done', 'aria-current': n === reached && 'step' }, STEPS[step]);
  const waits = view.waits_for.map(({ machine, reason, advice }) => [
    machine ?? '–',
    sentence(reason),
    h('code', advice),
  ]);
  return [
    facts(
      ['Generation', `${view.replaces} → ${view.generation}`],
      ['State', badge(TONES[view.state], view.state.replace('-', ' '))],
      ['Reason', reasons[view.because]],
      view.ended_on ? ['Ended', time(view.ended_on)] : ['Started', time(view.started_on)],
    ),
    view.state !== 'cancelled' && h('ol.steps', steps.map(item)),
    // The figures describe the present records, so after the end they would count later uploads.
    !view.ended_on &&
      h(
        'div.stack.tight',
        progress('Machine keys', view.machine_keys),
        progress('Policy keys', view.policy_keys),
        progress('Customers’ keys', view.customer_keys),
        progress('Proofs', view.proofs),
      ),
    waits.length > 0 && h('div.tall', table('Waits', ['Waits for', 'Reason', 'If it takes too long'], waits)),
    view.not_waited_for.length > 0 && h('p.quiet', `Not waited for: ${listed(view.not_waited_for)}`),
  ];
}

function progress(name, { done, of }) {
  const bar = h('progress', { max: of || 1, value: done, 'aria-label': name });
  return h('div.progress', h('span', name), bar, h('span', `${number(done)} of ${number(of)}`));
}

function generations({ generation: active }, machines) {
  const reporting = machines.filter(({ report, revoked }) => report?.generation && !revoked);
  const byGeneration = Map.groupBy(reporting, ({ report }) => report.generation);
  const state = (each) =>
    each === active ? badge('good', 'in use') : badge('plain', each > active ? 'next' : 'replaced');
  const rows = [...new Set([active, ...byGeneration.keys()])]
    .sort((a, b) => b - a)
    .map((each) => [each, state(each), number(byGeneration.get(each)?.length ?? 0)]);
  return card('Generations', table('Generations', ['Generation', 'State', 'Machines on it#'], rows));
}

function restrictionCard({ restriction, lift_waits_for: liftWaits }, mayRestrict) {
  const state = restriction
    ? note(
        'warning',
        restriction.finished ? 'Finished: keys are used only where ' : 'Not finished: keys may be used only where ',
        h('code', restriction.policy),
        restriction.no_serving ? ' holds, and other machines get no signatures. Set ' : ' holds. Set ',
        time(restriction.since),
        '.',
      )
    : h('p', 'None. In a crisis, a restriction stops the use of all keys in a place, whatever their policies say.');
  const actions = h(
    'div.actions',
    button(restriction ? 'Change…' : 'Restrict…', () => restrict(restriction), { class: 'risky' }),
    restriction && button('Lift…', lift),
  );
  const without = h('p.quiet', sentence('A token cannot restrict keys. Sign in with `cinnabar console`.'));
  const wait = ({ machine, reason, advice }) =>
    h('p', sentence(`It waits for ${machine ? `${machine}: ` : ''}${reason}.${advice && ` Run \`${advice}\`.`}`));
  const lifting = liftWaits.length > 0 && h('p', 'The end of the last restriction is not complete.');
  const waits = (restriction?.waits_for ?? liftWaits).map(wait);
  return card('Restriction', h('div.stack', state, lifting, waits, mayRestrict ? actions : without));
}
