// Signing in and out, on the authority's own port.

import assert from 'node:assert/strict';

import { button, flow, httpsConsole, inspect, link, shows, signIn, title } from './browser.mjs';
import { cinnabar, demo, operatorCertificate } from './demo.mjs';

flow('a zone’s token signs in, and its revocation ends the session', async (page) => {
  await page.goto(`https://${demo.customers}/`);
  await page.getByLabel('Token').fill('wrong');
  await button(page, 'Sign in').click();
  await page.getByText('unauthenticated').waitFor();
  await inspect(page, 'sign-in');
  const { id, token } = await cinnabar('token', 'create', '--zone', 'shop');
  await signIn(page, token);
  assert.deepEqual(await page.locator('nav a').allInnerTexts(), ['Certificates', 'Secrets', 'Try a policy']);
  const [{ secure, httpOnly, sameSite }] = await page.context().cookies();
  assert.deepEqual([secure, httpOnly, sameSite], [true, true, 'Strict']);
  assert.deepEqual(await page.evaluate(() => [document.cookie, localStorage.length, sessionStorage.length]), [
    '',
    0,
    0,
  ]);
  await cinnabar('token', 'revoke', '--zone', 'shop', id);
  await page.getByText('Your session has ended').waitFor();
});

flow('an operator’s token may drain, but not revoke or restrict', async (page) => {
  await signIn(page, (await cinnabar('token', 'create', '--operator', '--name', 'console')).token);
  await link(page, 'Machines').click();
  await button(page, 'Drain fra').waitFor();
  assert.equal(await page.getByRole('button', { name: /^Revoke/ }).count(), 0);
  await link(page, 'Keys').click();
  await page.getByText('A token cannot restrict keys').waitFor();
  await button(page, 'Sign out').click();
  await title(page, 'Sign in');
  await page.reload();
  await title(page, 'Sign in');
});

flow('a link signs in after a click, once, and leaves the address', async (page) => {
  const { url } = await cinnabar('console', '--context', 'shop');
  await page.goto(url);
  await button(page, 'Sign in with this link').waitFor();
  assert.deepEqual([page.url(), await page.context().cookies()], [httpsConsole(), []]);
  await button(page, 'Sign in with this link').click();
  await shows(page.locator('.account'), /Zone shop/);
  await page.goto(url);
  await button(page, 'Sign in with this link').click();
  await page.getByText('unauthenticated').waitFor();
});

flow(
  'an operator’s client certificate signs in',
  async (page) => {
    await page.goto(`https://${demo.authority}/console/`);
    await button(page, 'Use this browser’s client certificate').click();
    await link(page, 'Machines').click();
    await button(page, 'Revoke fra-1').waitFor();
  },
  () => ({ clientCertificates: [{ origin: `https://${demo.authority}`, ...operatorCertificate() }] }),
);

flow('an untrusted address cannot lead a call to another path', async (page, requests) => {
  await signIn(page);
  await page.goto(`${httpsConsole()}#/certificate?zone=shop&id=..`);
  await page.getByText('is not a valid name').waitFor();
  await page.goto(`${httpsConsole()}#/certificate?zone=shop&id=../secrets`);
  await page.getByText('not-found').waitFor();
  assert.ok(!requests.some((request) => request.url().endsWith('/secrets')));
});
