// Certificates and secrets. The command line confirms each change that the page reports.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { basename } from 'node:path';

import { button, flow, inspect, link, row, shows, signIn, title } from './browser.mjs';
import { certificate, chained, cinnabar, sign, stored } from './demo.mjs';
import { marker, policy, settles } from './editor.mjs';

const notice = (page) => page.locator('#notice');
const errors = (page) => page.locator('form > [role=alert]');

async function drop(page, ...paths) {
  const files = paths.map((path) => [basename(path), readFileSync(path, 'utf8')]);
  const dataTransfer = await page.evaluateHandle((all) => {
    const transfer = new DataTransfer();
    for (const [name, text] of all) transfer.items.add(new File([text], name));
    return transfer;
  }, files);
  await page.locator('.drop').dispatchEvent('drop', { dataTransfer });
  await page.locator('main').getByText(files.at(-1)[0]).waitFor();
}

const sentInClear = (requests, key) => {
  const line = readFileSync(key, 'utf8').split('\n')[1];
  return requests.some((request) => request.postData()?.includes(line));
};

flow('a certificate is uploaded, narrowed, replaced, brought back and deleted', async (page, requests) => {
  const host = 'life.shop.example';
  const [first, second] = [await certificate(host), await certificate(host, 'second')];
  await signIn(page);
  await inspect(page, 'certificates');
  await link(page, 'Upload a certificate').click();
  await drop(page, first.key, first.chain);
  await button(page, 'Save certificate').click();
  await title(page, host);
  await shows(page.locator('.facts').first(), /Expires\s+in 90 days[^]*Delivery confirmed by\s+(\d+) of \1 machines/);

  await button(page.getByRole('group', { name: 'Presets' }), 'EU').click();
  await marker(page, 'cdg').click();
  await settles(page, 'region: EU and not dc: cdg');
  await shows(row(page, 'Added wait by region', 'APAC'), /0 of 1(\s+\+\d+\sms){3}/);
  await shows(page.locator('#verdict .note.warning').last(), /cdg.*syd may have copied the present key/);
  assert.equal((await stored(host)).policy, 'everywhere', 'nothing is saved yet');
  await button(page, 'Save changes').click();
  await shows(errors(page), /few-holders|key-required/);
  await drop(page, first.key);
  await button(page, 'Save changes').click();
  await shows(errors(page), /few-holders/);
  await page.getByLabel('I accept that fewer').check();
  await button(page, 'Save changes').click();
  await shows(notice(page), /Saved\. 2 of \d+ data centers/);
  await shows(notice(page).locator('.caution'), /syd/);
  const narrowed = await stored(host);
  assert.equal(narrowed.policy, 'region: EU and not dc: cdg');

  await drop(page, second.chain, second.key);
  await page.getByLabel('I accept that fewer').check();
  await button(page, 'Save changes').click();
  await button(page, 'Undo replacement').click();
  const replacement = requests.findLast((request) => request.method() === 'PUT').postDataJSON();
  assert.equal(replacement.policy, undefined, 'an unchanged policy is not sent');
  assert.notEqual((await stored(host)).key_fingerprint, narrowed.key_fingerprint);
  const refusals = ['rotation-required', 'wider-limits'];
  await page.route(/\/undo/, (route) => {
    const code = refusals.shift();
    return code ? route.fulfill({ status: 409, json: { code, detail: 'Refused.' } }) : route.fallback();
  });
  for (const risk of ['a revoked machine could open', 'gets wider limits']) {
    await button(page.getByRole('dialog'), 'Undo replacement').click();
    await page.getByRole('dialog').getByLabel(risk).check();
  }
  await button(page.getByRole('dialog'), 'Undo replacement').click();
  await shows(notice(page), /Brought back/);
  assert.ok(requests.some((request) => request.url().endsWith('/undo?acknowledge=revoked-machine,wider-limits')));
  assert.equal((await stored(host)).key_fingerprint, narrowed.key_fingerprint);

  await button(page, 'Delete').click();
  await button(page, 'Delete certificate').click();
  await shows(notice(page), /Deleted/);
  assert.equal(await stored(host), undefined);
  assert.ok(!sentInClear(requests, first.key) && !sentInClear(requests, second.key), 'the browser prewraps keys');
});

flow('a refused upload is explained in the words of the API', async (page) => {
  const [ours, foreign] = [await certificate('refused.shop.example'), await certificate('other.example')];
  await signIn(page);
  await link(page, 'Upload a certificate').click();
  await drop(page, foreign.chain, foreign.key);
  await button(page, 'Save certificate').click();
  await shows(errors(page), /other\.example[^]*hostname-outside-zone/);
  await drop(page, ours.chain);
  await button(page, 'Save certificate').click();
  await shows(errors(page), /key-mismatch/);
  await inspect(page, 'upload');
  assert.equal(await stored('refused.shop.example'), undefined);
});

flow('a chain file is added to the certificate, without duplicates', async (page, requests) => {
  await signIn(page);
  for (const kind of ['leaf', 'full']) {
    const host = `${kind}.shop.example`;
    const files = await chained(host);
    await link(page, 'Upload a certificate').click();
    await drop(page, files[kind], files.key, files.ca);
    await button(page, 'Save certificate').click();
    await title(page, host);
    const sent = requests.findLast((request) => request.postData()?.includes('prewrapped_key')).postDataJSON();
    assert.equal(sent.certificate, readFileSync(files.full, 'utf8'));
    await link(page, 'Certificates').click();
  }
});

flow('a browser that cannot prewrap says so, and sends the key', async (page, requests) => {
  const { chain, key } = await certificate('clear.shop.example');
  await page.addInitScript(() => delete Crypto.prototype.subtle);
  await signIn(page);
  await link(page, 'Upload a certificate').click();
  await page.getByText('This browser cannot encrypt the key').waitFor();
  await drop(page, chain, key);
  await button(page, 'Save certificate').click();
  await title(page, 'clear.shop.example');
  assert.ok(sentInClear(requests, key));
});

flow('the platform makes a key, and another one for another policy', async (page) => {
  const host = 'made.shop.example';
  async function complete() {
    const issued = await sign(await page.getByLabel('Signing request').inputValue());
    await page.locator('input[type=file]').setInputFiles(issued);
    await title(page, host);
    return stored(host);
  }
  await signIn(page);
  await link(page, 'Request a certificate').click();
  await page.getByLabel('Host names').fill(host);
  await inspect(page, 'new-key');
  await button(page, 'Make the key').click();
  await title(page, `Request for ${host}`);
  await inspect(page, 'request');
  const first = await complete();

  await link(page, 'New key').click();
  await title(page, 'Let the platform make the key');
  await policy(page).fill('region: EU');
  await button(page, 'Make the key').click();
  const second = await complete();
  assert.deepEqual([second.id, second.policy], [first.id, 'region: EU']);
  assert.notEqual(second.key_fingerprint, first.key_fingerprint);

  await link(page, 'New key').click();
  await button(page, 'Make the key').click();
  await title(page, `Request for ${host}`);
  await link(page, 'Certificates').click();
  await link(row(page, 'Requests', host), host).click();
  await button(page, 'Delete').click();
  await button(page, 'Delete request').click();
  await shows(notice(page), /Deleted/);
  assert.deepEqual((await cinnabar('cert', 'requests', 'shop')).requests, []);
});

flow('a secret is stored, replaced and deleted', async (page) => {
  const secret = () => cinnabar('secret', 'show', 'shop', 'api-key');
  await signIn(page);
  await link(page, 'Secrets').click();
  await link(page, 'Add a secret').click();
  await page.getByLabel('Name', { exact: true }).fill('api-key');
  await page.getByLabel('Value').fill('first');
  await button(page, 'Save secret').click();
  await link(page, 'api-key').click();
  assert.equal((await secret()).policy, 'everywhere');
  await button(page, 'Save secret').click();
  await shows(errors(page), /A secret has 1 to/);
  // A refresh must not erase the error. The second one begins only when the first has ended.
  for (const _ of [1, 2]) {
    await Promise.all([page.waitForResponse(/policies:check/), page.evaluate("dispatchEvent(new Event('changed'))")]);
  }
  assert.match(await errors(page).innerText(), /A secret has 1 to/);
  await page.getByLabel('Value').fill('second');
  await policy(page).fill('region: EU');
  await settles(page, 'region: EU');
  await inspect(page, 'secret');
  await button(page, 'Save secret').click();
  await link(page, 'Add a secret').click();
  await page.getByLabel('Name', { exact: true }).fill('api-key');
  await page.getByLabel('Value').fill('third');
  await button(page, 'Save secret').click();
  await shows(errors(page), /exists/);
  await page.goBack();
  await link(page, 'api-key').click();
  assert.equal((await secret()).policy, 'region: EU');
  await button(page, 'Delete').click();
  await button(page, 'Delete secret').click();
  await shows(notice(page), /Deleted/);
  await assert.rejects(secret, ({ stdout, stderr }) => (stdout + stderr).includes('not-found'));
});

flow('changes by others appear by themselves, and keep the focus and the typed text', async (page) => {
  const { chain, key } = await certificate('live.shop.example');
  await signIn(page);
  await page.getByText('Live', { exact: true }).waitFor();
  const { id } = await cinnabar('cert', 'add', 'shop', '--certificate', chain, '--key-file', key);
  await link(page, 'live.shop.example').click();
  await policy(page).fill('country: JP');
  await cinnabar('cert', 'replace', 'shop', id, '--min-tls-version', '1.3');
  await page.getByText('TLS 1.3 or newer').waitFor();
  await page.keyboard.type(' or country: US');
  await settles(page, 'country: JP or country: US');
  await cinnabar('cert', 'rm', 'shop', id);
  await shows(page.locator('.trouble'), /not-found[^]*not up to date/);
});
