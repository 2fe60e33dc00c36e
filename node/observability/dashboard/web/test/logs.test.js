// The Logs view on a real agent: stack traces, context, and the continuation of a search.

import assert from 'node:assert/strict';
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { appendFileSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { createInterface } from 'node:readline';
import { after, before, test } from 'node:test';
import { setTimeout } from 'node:timers/promises';

import { assertAccessible, newProfile, sees, stopAll } from './support.js';

const { PROGRAMS, STARLING = `${PROGRAMS}/starling` } = process.env;
const STACK_TRACE = 'ERROR payment failed\nTraceback (most recent call last):\n  File "pay.py", line 7\nValueError: declined\nby the bank';
const ENTRIES = Array.from({ length: 250 }, (_, index) => (index === 30 ? STACK_TRACE : `INFO served ${index}`));

const work = mkdtempSync(`${tmpdir()}/starling-logs-`);
const env = { ...process.env, STARLING_ADMIN: `${work}/admin.sock` };
const config = `
node.data_dir = "${work}/data"
identity.dir = "${work}/identity"
mesh.advertise = "127.84.0.1"
admin = { listen = "127.84.0.1:4191", socket = "${work}/admin.sock" }
dns.listen = "off"
capture.listen = "off"
service = [{ name = "orders", address = "127.84.0.1:8080", log = "${work}/orders.log" }]
`;
const children = [];
let page, complaints;

function start(...parameters) {
  children.push(spawn(STARLING, parameters, { env, stdio: ['ignore', 'pipe', 'inherit'] }));
  return children.at(-1);
}

async function waitForLogs(condition) {
  while (!condition(spawnSync(STARLING, ['logs'], { env, encoding: 'utf8' }))) {
    assert.equal(children[0].exitCode, null);
    await setTimeout(50);
  }
}

const shownEntries = async () => (await page.locator('.log .message').allInnerTexts()).map((text) => text.trim());

before(async () => {
  execFileSync(STARLING, ['ca', 'init', '--dir', `${work}/ca`, '--trust-domain', 'shop.example']);
  execFileSync(STARLING, ['ca', 'issue', '--dir', `${work}/ca`, '--name', 'a', '--service', 'orders', '--out', `${work}/identity`]);
  writeFileSync(`${work}/agent.toml`, config);
  start('agent', '-c', `${work}/agent.toml`);
  await waitForLogs(({ status }) => status === 0);

  writeFileSync(`${work}/orders.log`, `${ENTRIES.join('\n')}\n`);
  await waitForLogs(({ stdout }) => stdout.includes(ENTRIES.at(-1)));

  const [address] = await once(createInterface({ input: start('dashboard', '--no-open').stdout }), 'line');
  const profile = await newProfile();
  complaints = profile.complaints;
  page = await profile.open(address);
  await page.click('nav >> text=Logs');
}, { timeout: 60_000 });

after(async () => {
  await stopAll();
  await Promise.all(children.map((child) => child.kill() && once(child, 'exit')));
  rmSync(work, { recursive: true });
  assert.deepEqual(complaints, []);
});

test('search that stops early names its period and continues without a gap', async () => {
  await sees(page, '.pager', /covers \d\d:\d\d:\d\d to \d\d:\d\d:\d\d/);
  const newest = await shownEntries();

  await page.click('text=Older lines');
  await sees(page, '.pager', 'Newest lines');
  assert.deepEqual([...newest, ...await shownEntries()], ENTRIES.toReversed());
  await assertAccessible(page);
});

test('time of an entry leads to the lines around it, and back to the search', async () => {
  await page.evaluate(() => (location.hash = '#/logs?level=error'));
  await sees(page, 'main', '1 line,');

  await page.click('.log tr.error a');
  await sees(page, '.log tr[aria-current]', 'payment failed');
  assert.deepEqual(await shownEntries(), ENTRIES.slice(20, 41));
  await assertAccessible(page);

  await page.click('text=Back to the search');
  await sees(page, 'main', '1 line,');
});

test('long stack trace is folded until it is opened', async () => {
  const frames = Array.from({ length: 20 }, (_, index) => `  File "view.py", line ${index}`);
  appendFileSync(`${work}/orders.log`, `WARNING slow view\n${frames.join('\n')}\nINFO done\n`);
  await waitForLogs(({ stdout }) => stdout.includes('INFO done'));

  await page.evaluate(() => (location.hash = '#/logs?level=warning'));
  await sees(page, '.log summary', 'slow view (20 more lines)');
  assert.doesNotMatch((await shownEntries())[0], /view\.py/);

  await page.click('.log summary');
  assert.match((await shownEntries())[0], /line 19/);
  await assertAccessible(page);
});
