// The operators' views and actions, at the address that the demonstration prints.

import assert from 'node:assert/strict';

import { button, flow, inspect, link, row, shows, title } from './browser.mjs';
import { cinnabar, demo, eventually, stored } from './demo.mjs';
import { marker, policy, settles } from './editor.mjs';

const stateOf = async (id) => (await cinnabar('machine', 'list')).machines.find((machine) => machine.id === id).state;

const rotationNote = (page) => page.locator('.note.warning', { hasText: /rotate start .*--because-of iad-1/ });

async function open(page, view) {
  await page.goto(demo.console);
  await link(page, view).click();
  await page.getByRole('heading', { level: 1, name: view }).waitFor();
}

/** Presses Tab until the element has the focus, which must be visible, and then presses a key. */
async function reach(page, locator, key = 'Enter') {
  await locator.waitFor();
  for (let n = 0; !(await locator.evaluate((element) => element === document.activeElement)); n++) {
    assert.ok(n < 100, `the keyboard does not reach ${locator}`);
    await page.keyboard.press('Tab');
  }
  const outline = await locator.evaluate(
    (element) => getComputedStyle(element.closest('.drop') ?? element).outlineStyle,
  );
  assert.equal(outline, 'solid');
  if (key) await page.keyboard.press(key);
}

async function choose(page, ...files) {
  const chooser = page.waitForEvent('filechooser');
  await reach(page, page.locator('input[type=file]'), 'Space');
  await (await chooser).setFiles(files);
  await button(page, 'Remove the private key').waitFor();
}

flow('the overview has the standing warnings and the canaries', async (page) => {
  await open(page, 'Overview');
  await eventually(async () => {
    const { alarms } = await page.evaluate(async () => (await fetch('../v1/alarms')).json());
    assert.ok(alarms.length > 0, 'the demonstration has lost a holder');
    assert.deepEqual(
      await page.locator('.note.warning').allInnerTexts(),
      alarms.map((text) => text.replaceAll('`', '')),
    );
  });
  await shows(row(page, 'Canaries', 'tier: highest'), /probe/);
  await inspect(page, 'overview');
  await marker(page, 'syd').click();
  await title(page, 'Machines');
  assert.equal(await page.getByRole('button', { name: /^Revoke/ }).count(), 3);
});

flow('replication is a tree from the leader down, also if machines name each other', async (page) => {
  await open(page, 'Replication');
  await shows(page.locator('tbody tr').first(), /leader/);
  const depth = (name) => page.locator('.tree', { hasText: name }).locator('.guide').count();
  await eventually(async () => {
    const upstream = await page.locator('tr', { hasText: 'nrt-1' }).locator('td').nth(3).innerText();
    assert.equal(await depth('nrt-1'), (await depth(upstream)) + 1);
  });
  await inspect(page, 'replication');
  const circle = [
    { name: 'a', fed_by: 'b' },
    { name: 'b', fed_by: 'a' },
    { name: 'c', fed_by: 'c' },
  ];
  const lines = await page.evaluate(async (nodes) => (await import('./replication.js')).tree(nodes), circle);
  assert.deepEqual(
    lines.map(({ node }) => node.name),
    ['a', 'b', 'c'],
  );
});

flow('namespaces show their usage against their quotas', async (page) => {
  await cinnabar('namespace', 'create', 'usage', '--quota-records', '1');
  await open(page, 'Namespaces');
  await shows(row(page, 'Namespaces', 'usage'), /0 of 1\s+0\sB of 1\sGiB/);
  await cinnabar('kv', 'put', 'service/usage/a', '1');
  await shows(row(page, 'Namespaces', 'usage'), /full\s+1 of 1\s+16\sB of 1\sGiB/);
  await inspect(page, 'namespaces');
});

flow('round trips can be sorted by a column, and slow ones stand out', async (page) => {
  await open(page, 'Round trips');
  for (const direction of [1, -1]) {
    await button(page, 'fra').click();
    const values = await page.locator('.matrix').evaluate(({ rows: [head, ...rows] }) => {
      const column = [...head.cells].findIndex((cell) => cell.ariaSort);
      return rows.map(({ cells }) => parseInt(cells[column].innerText.replace(',', ''))).filter(Number.isFinite);
    });
    assert.ok(values.length > 2);
    assert.deepEqual(
      values,
      values.toSorted((a, b) => (a - b) * direction),
    );
  }
  // The delays of the demonstration depend on the load of its host, so this test sets those of one row.
  const factors = { fra: 1.5, mad: 3 };
  await page.route(/round_trips/, async (route) => {
    const json = await (await route.fetch()).json();
    for (const pair of json.pairs.filter(({ from }) => from === 'syd'))
      pair.ms = pair.expected_ms * (factors[pair.to] ?? 1);
    await route.fulfill({ json });
  });
  for (const [to, level] of [
    ['lhr', 'expected'],
    ['fra', 'slow'],
    ['mad', 'very-slow'],
  ]) {
    await page.locator(`td.${level}[title^="syd to ${to}"]`).waitFor();
  }
  await inspect(page, 'round-trips');
  await page.unrouteAll({ behavior: 'wait' });
});

flow('a newcomer uploads, narrows, sees the cost and revokes, with the keyboard only', async (page) => {
  await page.goto(demo.console);
  await reach(page, link(page, 'Upload a certificate'));
  await choose(page, demo.spare_certificate, demo.spare_key);
  await reach(page, button(page, 'Save certificate'));
  await shows(page.locator('#notice'), /Stored/);
  const host = await page.locator('h1').innerText();
  await reach(page, policy(page), null);
  await page.keyboard.type('region: EU');
  await reach(page, marker(page, 'iad'), 'Space');
  await settles(page, 'region: EU or dc: iad');
  await shows(page.locator('.figures'), /Longest added wait\s+\+\d+\sms\s+saved: 0\sms/);
  await choose(page, demo.spare_key);
  await reach(page, button(page, 'Close the message'));
  if (process.env.SCREENSHOTS) await shows(page.locator('.facts').first(), /Delivery confirmed by\s+(\d+) of \1/);
  await inspect(page, 'certificate');
  await reach(page, button(page, 'Save changes'));
  await shows(page.locator('#notice'), /Saved/);
  assert.equal((await stored(host)).policy, 'region: EU or dc: iad');

  await reach(page, link(page, 'Machines'));
  await reach(page, button(page, 'Revoke iad-1'));
  await row(page, 'Keys that it could open', host).waitFor();
  await page.keyboard.press('Escape');
  assert.equal(await stateOf('iad-1'), 'live');
  // The focus has returned to the button.
  await page.keyboard.press('Enter');
  await row(page, 'Keys that it could open', host).waitFor();
  await row(page, 'Keys that it could open', (await stored(host)).id.slice(0, 8)).waitFor();
  await shows(row(page, 'Policies', 'dc: iad'), /4 → 3/);
  await page.keyboard.type('stolen');
  await inspect(page, 'revoke');
  await page.keyboard.type(' <img src=x>');
  await reach(page, button(page, 'Revoke machine'));
  await shows(row(page, 'Machines', 'iad-1'), /revoked stolen <img src=x>/);
  assert.equal(await stateOf('iad-1'), 'revoked');
  await rotationNote(page).waitFor();
  await inspect(page, 'machines');

  await reach(page, link(page, 'Audit'));
  await reach(page, page.getByRole('searchbox', { name: 'Filter the lines' }), null);
  await page.keyboard.type('<img');
  await shows(page.locator('tbody'), /revoke machines\s+1 machine\b[^]*console session/);
  await page.keyboard.press('Escape');
  await inspect(page, 'audit');
});

flow('a drain shows its effect first, and the last holder needs an agreement', async (page) => {
  await open(page, 'Machines');
  await button(page, 'Drain fra').click();
  await shows(row(page, 'Policies', 'not country: FR'), /2 → 1/);
  assert.equal(await stateOf('fra-1'), 'live');
  await button(page, 'Drain data center').click();
  await button(page, 'Take back fra').waitFor();
  assert.equal(await stateOf('fra-1'), 'draining');
  await button(page, 'Drain mad').click();
  await page.getByLabel('Their sites go offline').waitFor();
  await button(page, 'Drain data center').click();
  await inspect(page, 'drain');
  assert.equal(await stateOf('mad-1'), 'live');
  await button(page, 'Cancel').click();
  await button(page, 'Take back fra').click();
  await button(page, 'Take back').click();
  await button(page, 'Drain fra').waitFor();
});

flow('a restriction shows its effect first, and can be lifted', async (page) => {
  await open(page, 'Keys');
  await button(page, 'Restrict…').click();
  assert.ok(await button(page, 'Restrict keys').isDisabled());
  await page.getByLabel('Keys may be used only where').fill('not country: DE');
  await shows(page.getByRole('dialog'), /Lose their keys\s+fra \(1 machine\)/);
  await inspect(page, 'restrict');
  assert.equal((await cinnabar('restrict')).restriction, null);
  await button(page, 'Restrict keys').click();
  await page.getByText('Not finished: keys may be used only where').waitFor();
  await button(page, 'Lift…').click();
  assert.equal((await cinnabar('restrict')).restriction.policy, 'not country: DE');
  await button(page, 'Cancel').click();
  await link(page, 'Try a policy').click();
  await policy(page).fill('country: JP');
  await settles(page, 'country: JP');
  await marker(page, 'fra').click();
  await shows(page.locator('#verdict'), /keep keys out of fra/);
  await settles(page, 'country: JP');
  await link(page, 'Keys').click();
  await button(page, 'Lift…').click();
  await button(page, 'Lift restriction').click();
  await button(page, 'Restrict…').waitFor();
});

flow('an upload that a revoked machine could open needs an acknowledgement', async (page) => {
  await page.goto(demo.console);
  await reach(page, link(page, 'Upload a certificate'));
  await page.getByLabel('I accept that a revoked machine could open this key.').waitFor();
});

flow('a revocation that fails is reported, also after attempts to close its dialog', async (page) => {
  await open(page, 'Machines');
  const held = [];
  const hold = (route) => (route.request().postDataJSON().dry_run ? route.fallback() : held.push(route));
  await page.route(/machines:revoke/, hold);
  await button(page, 'Revoke nrt-1').click();
  await page.getByRole('dialog').getByRole('textbox').fill('stolen');
  await button(page, 'Revoke machine').click();
  await eventually(() => assert.equal(held.length, 1));
  // A browser closes a dialog at the second Escape, whatever the page does.
  for (const _ of [1, 2]) await page.keyboard.press('Escape');
  await held[0].abort();
  await page.getByText('The authority does not answer').waitFor();
});

flow('a rotation is shown while it runs, and ends the warning about a revoked machine', async (page) => {
  for (const view of ['Overview', 'Keys']) {
    await open(page, view);
    await rotationNote(page).waitFor();
  }
  // A machine that is stopped cannot fetch its key, so the rotation cannot end before the page has shown it.
  const { pid } = demo.processes.find(({ name }) => name === 'lhr edge');
  process.kill(pid, 'SIGSTOP');
  try {
    await cinnabar('rotate', 'start');
    await shows(page.locator('main'), /under way[^]*lhr-1\s+no key of generation/);
    await cinnabar('rotate', 'pause');
  } finally {
    process.kill(pid, 'SIGCONT');
  }
  await shows(page.locator('.facts'), /paused/);
  await inspect(page, 'keys');
  await cinnabar('rotate', 'resume');
  await shows(page.locator('.facts'), /ended/);
  assert.equal(await page.locator('.steps li:not(.done)').count(), 0);
  assert.equal(await page.locator('progress').count(), 0);
  await page.locator('.note.warning', { hasText: 'iad-1' }).waitFor({ state: 'detached' });
});

flow('a list that is too long to read has a warning', async (page) => {
  const json = { nodes: [{ name: 'a', role: 'replica', health: 'ok' }], next: 'a' };
  await page.route(/v1\/nodes/, (route) => route.fulfill({ json }));
  await open(page, 'Replication');
  await shows(page.locator('.note.warning'), /first 50 items/);
});
