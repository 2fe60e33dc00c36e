// The page with real agents: the shop example with customers, through `starling dashboard`. Each test continues the one before.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { newProfile, openShop, sees, stopAll } from './support.js';

let shop, profile, page;

before(async () => {
  [shop, profile] = await Promise.all([openShop(), newProfile()]);
});
after(stopAll);

test('map shows all services of the shop and their calls within 10 s', async () => {
  page = await profile.open(shop.address);
  const calls = ['customers → front', 'front → catalog', 'front → cart', 'front → orders', 'orders → cart', 'cart → pricing', 'cart → redis', 'catalog → db'];
  await Promise.all(calls.map((call) => sees(page, 'td', call, 10_000)));
  const names = await page.locator('.node .name').allTextContents();
  assert.deepEqual(names.sort(), ['cart', 'catalog', 'customers', 'db', 'front', 'orders', 'pricing', 'redis']);
  assert.doesNotMatch(page.url(), /secret/);
});

test('headline names a stopped program, and its trace and log lines are three clicks away', async () => {
  shop.signal('pricing', 'SIGKILL');
  await sees(page, 'h1', /^pricing fails .* its program on host a accepts no connections$/, 15_000);
  await page.click('.node:has-text("pricing")');
  await page.click('.side >> text=Traces');
  await page.click('tr.linked:has(.bad) a');
  await sees(page, '.span:has(.bad)', 'pricing');
  await sees(page, '.waterfall .log', /no price for \/carts\/\w+.*UNAVAILABLE/);
});

test('requests of a service are broken down by status, instance and path', async () => {
  await page.evaluate(() => (location.hash = '#/service/cart.shop'));
  const row = '.panel:has(h2:text-is("Requests")) tr:has(.bad)';
  await sees(page, row, /^502/);

  for (const [name, text] of [['Instance', /^b/], ['Path', /^(GET|POST) \/carts\//]]) {
    await page.getByRole('button', { name, exact: true }).click();
    await sees(page, row, text);
  }
});

test('logs and documents of other hosts are shown', async () => {
  await page.click('nav >> text=Logs');
  await page.getByLabel('Host', { exact: true }).selectOption('b');
  await page.fill('#search', 'no price');
  await sees(page, 'tr.error:has(mark)', 'cart');
  await page.click('nav >> text=Policy');
  await sees(page, '.changes', 'owner signed revision 1 of shop/cart');
});

test('used secret opens a further tab of the same browser, and nothing in another', async () => {
  await sees(await profile.open(shop.address), '.node', 'pricing');
  assert.deepEqual(profile.complaints, []);
  const stranger = await (await newProfile()).open(shop.address);
  await sees(stranger, 'h1', 'This page has no session');
  assert.doesNotMatch(await stranger.textContent('body'), /shop/);
});
