// Operators' actions: revoke, drain and restrict. Each shows the API's dry run before it can be confirmed.

import { api } from './api.js';
import { confirmAction } from './dialog.js';
import { h } from './dom.js';
import { announce, badge, checkbox, facts, field, note, sentence, table } from './widgets.js';
import { count, listed, number, regionName, signedMs } from './words.js';

/** Rows of a table in a dialog. */
const ROWS_MAX = 50;

function done(...message) {
  announce(...message);
  dispatchEvent(new Event('changed'));
}

/** `emptied` is the machine's data center, if it has no other live machine. */
export function revoke(machine, emptied) {
  const reason = h('input', { required: true, placeholder: 'such as: stolen' });
  const call = (fields) => api('POST', '/v1/machines:revoke', { machines: [machine], ...fields });
  confirmAction({
    title: `Revoke ${machine}?`,
    label: 'Revoke machine',
    after: field('Reason', reason, 'It is kept in the machine’s record.'),
    async assess() {
      const effect = blastRadius(machine, (await call({ reason: 'dry run', dry_run: true })).blast_radius);
      if (!emptied) return { effect };
      // Policies lose the same holder as by a drain.
      const { effects } = await api('POST', '/v1/data_centers:drain', {
        data_center: emptied,
        dry_run: true,
        force: true,
      });
      return {
        effect: [effect, h('h3', `It is the last machine of ${emptied}`), effectTable(effects)],
        risk: outage(effects),
      };
    },
    async perform() {
      await call({ reason: reason.value });
      done(`${machine} is revoked.`);
    },
  });
}

/** The warning about revoked machines that still need a rotation, from the answer of `/v1/alarms`. */
export function rotationNote({ unrotated, alarms }) {
  return unrotated.length > 0 && note('warning', sentence(alarms.find((alarm) => /^(\d+ r|R)evoked /.test(alarm))));
}

function blastRadius(machine, { certificates, replaced_certificates: replaced, secrets, former }) {
  const shortId = (id) => h('code', { title: id }, id.slice(0, 8));
  const certificate = (kind) => (each) => [kind, each.zone, listed(each.hostnames, 3), shortId(each.id)];
  const rows = [
    ...certificates.map(certificate('certificate')),
    ...replaced.map(certificate('replaced certificate')),
    ...secrets.map(({ zone, name }) => ['secret', zone, name, '–']),
    ...former.map(({ kind, zone, id, hostnames }) => [kind, zone, listed(hostnames ?? [id], 3), shortId(id)]),
  ];
  return [
    note('warning', 'This cannot be undone. The machine gets no more signatures, and its id is never used again.'),
    h('p', sentence(`Afterwards, run \`cinnabar rotate start --because-of ${machine}\`.`)),
    h('p', 'Until then, uploads that it could open are refused.'),
    h(
      'div',
      h('h3', `It could open ${count(rows.length, 'key')} of customers`),
      rows.length > 0 && h('p.quiet', 'It may have copied them. Only their owners can replace them.'),
    ),
    firstRows('Keys that it could open', ['Kind', 'Zone', 'Name', 'Id'], rows),
  ];
}

export function drain(center) {
  const call = (fields) => api('POST', '/v1/data_centers:drain', { data_center: center, ...fields });
  confirmAction({
    title: `Drain ${center}?`,
    label: 'Drain data center',
    async assess() {
      const { machines, effects } = await call({ dry_run: true, force: true });
      const text = `Its ${count(machines, 'machine')} will get no new requests until you take it back.`;
      return { effect: [h('p', text), effectTable(effects)], risk: outage(effects) };
    },
    perform: (force) => call({ force }).then(() => done(`${center} is draining.`)),
  });
}

export function undrain(center) {
  const call = (fields) => api('POST', '/v1/data_centers:undrain', { data_center: center, ...fields });
  confirmAction({
    title: `Take ${center} back?`,
    label: 'Take back',
    async assess() {
      const { machines, effects } = await call({ dry_run: true });
      return { effect: [h('p', `Its ${count(machines, 'machine')} will get requests again.`), effectTable(effects)] };
    },
    perform: () => call({}).then(() => done(`${center} is back.`)),
  });
}

/** `present` is the restriction in force, if any. */
export function restrict(present) {
  const value = present?.policy ?? '';
  const policy = h('input.policy', { required: true, spellcheck: 'false', autocapitalize: 'off', value });
  const noServing = h('input', { type: 'checkbox', checked: Boolean(present?.no_serving) });
  const call = (agreed, fields) =>
    api('PUT', '/v1/restriction', {
      policy: policy.value,
      no_serving: noServing.checked,
      acknowledge: agreed ? ['few-holders'] : [],
      ...fields,
    });
  const inputs = h(
    'div.stack',
    field('Keys may be used only where', policy, sentence('For example: `not country: DE`')),
    checkbox(noServing, 'The excluded machines also get no signatures. Their visitors’ handshakes fail.'),
  );
  confirmAction({
    title: 'Restrict all keys',
    label: 'Restrict keys',
    before: inputs,
    watch: inputs,
    async assess() {
      if (!policy.value.trim()) return null;
      const answer = await call(true, { dry_run: true });
      return { effect: restrictionEffect(answer), risk: outage(answer.few_holders) };
    },
    perform: (agreed) => call(agreed).then(() => done('The restriction is in force. A rotation finishes it.')),
  });
}

export function lift() {
  confirmAction({
    title: 'Lift the restriction?',
    label: 'Lift restriction',
    assess: async () => ({ effect: restrictionEffect(await api('DELETE', '/v1/restriction?dry_run=true')) }),
    perform: () => api('DELETE', '/v1/restriction').then(() => done('The restriction is lifted.')),
  });
}

function restrictionEffect(answer) {
  const places = (machines) =>
    listed(Object.entries(machines).map(([id, some]) => `${id} (${count(some, 'machine')})`));
  const [losing, regaining] = [places(answer.loses_keys), places(answer.regains_keys)];
  const [stopping, serving] = [places(answer.stops_serving), places(answer.serves_again)];
  const slower = answer.slower.map(({ region, keys, extra_ms: wait }) => [
    regionName(region),
    keys,
    signedMs(wait.p50),
    signedMs(wait.p95),
  ]);
  return [
    facts(
      ['Keys to wrap again', `${number(answer.keys)}, under ${count(answer.policies, 'policy', 'policies')}`],
      losing && ['Lose their keys', losing],
      regaining && ['Get their keys back', regaining],
      stopping && ['Stop serving', stopping],
      serving && ['Serve again', serving],
    ),
    firstRows('Slower regions', ['Slower region', 'Keys#', 'Median#', 'p95#'], slower),
    answer.few_holders.length > 0 && [
      h('h3', 'Held by fewer data centers than advised'),
      effectTable(answer.few_holders),
    ],
  ];
}

function effectTable(effects) {
  const rows = effects
    .filter(({ keys }) => keys > 0)
    .map(({ canonical, zones, keys, before, after, least }) => [
      h('code', canonical),
      listed(zones, 3),
      keys,
      badge(after === 0 ? 'bad' : after < least ? 'warning' : 'plain', `${before} → ${after}`),
    ]);
  return (
    firstRows('Policies', ['Policy', 'Zones', 'Keys#', 'Holders#'], rows) || h('p', 'No customer’s key is affected.')
  );
}

/** The sentence to agree to, if keys would lose their last holder. */
function outage(effects) {
  const keys = effects.filter(({ after }) => after === 0).reduce((sum, effect) => sum + effect.keys, 0);
  return keys > 0 && `I accept that no data center can use ${count(keys, 'key')}. Their sites go offline.`;
}

function firstRows(name, columns, rows) {
  const more = rows.length > ROWS_MAX && h('p.footnote', `And ${number(rows.length - ROWS_MAX)} more.`);
  return rows.length > 0 && [h('div.tall', table(name, columns, rows.slice(0, ROWS_MAX))), more];
}
