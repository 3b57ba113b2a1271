// Chromium, and the checks that apply to every page.
//
// Invariant: a test fails if its page throws, violates the content security policy, or requests another host.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { basename, join } from 'node:path';
import { after, before, test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { WAIT_MS_MAX, demo, eventually, start, stop } from './demo.mjs';

const require = createRequire(new URL('../../var/tools/console/', import.meta.url));
const AXE = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');
const SOURCES = fileURLToPath(new URL('../../authority/console/', import.meta.url));
const DESKTOP = { width: 1280, height: 860 };
/** At 200 % zoom, a window of 1280 by 860 has half as many CSS pixels each way. The last one stays in effect. */
const APPEARANCES = [
  ['phone', { width: 420, height: 860 }, 'light'],
  ['zoom', { width: 640, height: 430 }, 'dark'],
  ...(process.env.SCREENSHOTS ? [['dark', DESKTOP, 'dark']] : []),
  ['light', DESKTOP, 'light'],
];

let browser;

before(async () => {
  const args = ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost'];
  browser = await require('playwright-core').chromium.launch({ executablePath: process.env.CHROMIUM, args });
  await start();
});
after(() => Promise.all([browser?.close(), stop()]));

/** A test with a new browser profile. `body(page, requests)` can read all requests that the page has made. */
export function flow(name, body, options = () => ({})) {
  test(name, async () => {
    const context = await browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true, ...(await options()) });
    context.setDefaultTimeout(WAIT_MS_MAX);
    if (process.env.SOURCE) await context.route(/\/console\/[\w.]*$/, fromSource);
    const [page, faults, requests] = [await context.newPage(), [], []];
    page.on('pageerror', (error) => faults.push(error.stack));
    // The browser logs each rejection of the API as an error. Violations of the policy are logged as errors, too.
    const isRejection = (message) => message.location().url.includes('/v1/');
    page.on('console', (message) => message.type() === 'error' && !isRejection(message) && faults.push(message.text()));
    context.on('request', (request) => requests.push(request));
    try {
      await body(page, requests);
    } catch (error) {
      console.error(faults.join('\n'), await page.locator('body').innerText());
      throw error;
    } finally {
      await context.close();
    }
    assert.deepEqual(faults, []);
    assert.deepEqual([...new Set(requests.map((request) => new URL(request.url()).hostname))], ['127.0.0.1']);
  });
}

function fromSource(route) {
  const { pathname } = new URL(route.request().url());
  return route.fulfill({ path: join(SOURCES, pathname.endsWith('/') ? 'index.html' : basename(pathname)) });
}

/** The console on the authority's own port, where the browser has the session's cookie. */
export const httpsConsole = () => `https://${demo.customers}/console/`;

export async function signIn(page, token = readFileSync(demo.token_file, 'utf8')) {
  await page.goto(httpsConsole());
  await page.getByLabel('Token').fill(token.trim());
  await button(page, 'Sign in').click();
  await button(page, 'Sign out').waitFor();
}

export const button = (scope, name) => scope.getByRole('button', { name, exact: true });
export const link = (scope, name) => scope.getByRole('link', { name, exact: true });
export const title = (page, name) => page.getByRole('heading', { level: 1, name, exact: true }).waitFor();
export const row = (page, table, text) =>
  page.getByRole('group', { name: table, exact: true }).locator('tr', { hasText: text });

/** Waits until the element's text matches. */
export const shows = (locator, pattern) => eventually(async () => assert.match(await locator.innerText(), pattern));

/** Checks the present state in every appearance: no violation of accessibility, and nothing sticks out sideways. */
export async function inspect(page, name) {
  if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(AXE);
  for (const [appearance, viewport, colorScheme] of APPEARANCES) {
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await eventually(async () => assert.deepEqual(await page.evaluate(layoutFaults), [], `${name}, ${appearance}`));
    assert.deepEqual(await page.evaluate(violations), [], `${name}, ${appearance}`);
    if (process.env.SCREENSHOTS) {
      const fullPage = (await page.locator('dialog').count()) === 0;
      await page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}-${appearance}.png`), fullPage });
    }
  }
}

/** Runs in the page. */
function layoutFaults() {
  const wide = [document.documentElement, ...document.querySelectorAll('dialog, .card')];
  const faults = wide.filter((box) => box.scrollWidth > box.clientWidth).map((box) => `too wide: ${box.innerText}`);
  const map = document.querySelector('.map');
  if (map && map.firstChild?.viewBox.baseVal.width !== map.clientWidth) faults.push('the map has its old size');
  const markers = [...document.querySelectorAll('.marker')].map((marker) => marker.getBoundingClientRect());
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  if (markers.some((one) => markers.some((other) => overlap(one, other)))) faults.push('labels cover each other');
  return faults;
}

/** Runs in the page. */
async function violations() {
  const options = { rules: { 'target-size': { enabled: true } }, resultTypes: ['violations'], preload: false };
  const found = (await axe.run(options)).violations;
  return found.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}: ${node.failureSummary}`));
}
