// The policy editor and its map, as a customer sees them.

import assert from 'node:assert/strict';

import { button, flow, inspect, link, row, shows, signIn } from './browser.mjs';
import { cinnabar, eventually } from './demo.mjs';

export const policy = (page) => page.getByLabel('Policy', { exact: true });
export const marker = (page, id) => page.locator('.map').getByRole('button', { name: new RegExp(`^${id},`) });

/** Waits until the text is this one, and the map shows the holders that the command line reports for it. */
export async function settles(page, text) {
  await eventually(async () => assert.equal(await policy(page).inputValue(), text));
  const { holders } = await cinnabar('policy', 'check', text);
  await eventually(async () => {
    assert.equal(await page.locator('.preview[aria-busy]').count(), 0);
    assert.deepEqual(await page.locator('.marker[aria-pressed=true]').allInnerTexts(), holders.data_centers);
    assert.equal(await page.locator('.map .route').count(), holders.of - holders.count);
  });
}

async function open(page) {
  await signIn(page);
  await link(page, 'Try a policy').click();
  await settles(page, '');
}

flow('presets and typed texts show holders, routes, waits and losses', async (page) => {
  await open(page);
  assert.ok(await page.locator('.land').evaluate((land) => land.getBBox().width > 1000), 'the outlines are drawn');
  assert.equal(await page.locator('.waits th').count(), 4, 'no chart while nobody waits');
  for (const [preset, text] of [
    ['US', 'country: US'],
    ['EU', 'region: EU'],
    ['Highest security', 'tier: highest'],
  ]) {
    await button(page.getByRole('group', { name: 'Presets' }), preset).click();
    await settles(page, text);
  }
  await shows(page.locator('#verdict'), /Only 1 data center would hold this key/);
  await shows(row(page, 'Losses', 'Spain'), /cannot be used anywhere/);
  await policy(page).fill('country: DE or country: JP');
  await settles(page, 'country: DE or country: JP');
  await shows(row(page, 'Data centers', 'syd'), /asks nrt, \d+\sms/);
  await shows(row(page, 'Losses', 'Japan'), /asks? another holder, up to \+\d+\sms/);
  await shows(row(page, 'Added wait by region', 'APAC'), /1 of 1\s+0\sms/);
  await shows(row(page, 'Added wait by region', 'ENAM'), /Eastern North America\)\s+0 of 1\s+\+\d+\sms/);
  await button(page, 'WEUR').click();
  await marker(page, 'syd').waitFor({ state: 'detached' });
});

flow('an error has a caret under its place, in the words of the API', async (page) => {
  await open(page);
  const cases = [
    ['country: DE or country: É', 'É', /bad-character/],
    ['regoin: EU', 'regoin', /there is no label regoin[^]*did you mean region\?/i],
    ['country: US and region: EU', 'and', /cannot be in two countries/],
  ];
  for (const [text, marked, words] of cases) {
    await policy(page).fill(text);
    await shows(page.locator('#verdict'), words);
    assert.equal(await page.locator('.caret mark').innerText(), marked);
    assert.equal(await page.locator('.marker[aria-pressed=true]').count(), 0);
  }
  await inspect(page, 'error');
});

flow('clicks on the map change the text, and a second click takes the change back', async (page) => {
  await open(page);
  const clicks = async (...steps) => {
    for (const [id, text] of steps) {
      await marker(page, id).click();
      await settles(page, text);
    }
  };
  await clicks(['syd', 'not dc: syd'], ['syd', '']);
  await policy(page).fill('region: EU');
  await clicks(
    ['nrt', 'region: EU or dc: nrt'],
    ['cdg', '(region: EU or dc: nrt) and not dc: cdg'],
    ['cdg', 'region: EU or dc: nrt'],
    ['nrt', 'region: EU'],
  );
  await policy(page).fill('tier: highest or dc: fra and region: EU');
  await clicks(['fra', '(tier: highest or dc: fra and region: EU) and not dc: fra']);
  // Without its clause, `fra` would still hold the key.
  await policy(page).fill('region: EU or dc: fra');
  await clicks(['fra', '(region: EU or dc: fra) and not dc: fra']);
  await row(page, 'Data centers', 'fra').getByRole('checkbox', { name: 'fra' }).click();
  await settles(page, 'region: EU or dc: fra');
});

flow('a crowded map shows dots, and labels again in a region', async (page) => {
  await open(page);
  await page.evaluate(async () => {
    const map = (await import('./map.js')).worldMap(() => {});
    document.querySelector('main').replaceChildren(map.head('Crowd'), map.element);
    const point = (_, n) => ({
      id: `dc_${n}`,
      state: 'holds',
      regions: n < 2 ? ['FEW'] : [],
      latitude: -50 + 7 * (n % 16),
      longitude: -170 + 14 * Math.floor(n / 16),
    });
    map.show(Array.from({ length: 400 }, point));
  });
  assert.deepEqual([await page.locator('circle').count(), await page.locator('.marker').count()], [400, 0]);
  await button(page, 'FEW').click();
  await button(page, 'dc_1').waitFor();
});

flow('a late answer does not replace the one for a newer text', async (page) => {
  await open(page);
  const held = [];
  const hold = (route) => (route.request().postData().includes('country: US') ? held.push(route) : route.fallback());
  await page.route(/policies:check/, hold);
  await policy(page).fill('country: US');
  await eventually(() => assert.ok(held.length > 0));
  await policy(page).fill('country: JP');
  await settles(page, 'country: JP');
  await held[0].continue();
  await (await held[0].request().response()).finished();
  await page.evaluate(() => new Promise(requestAnimationFrame));
  assert.deepEqual(await page.locator('.marker[aria-pressed=true]').allInnerTexts(), ['nrt']);
});
