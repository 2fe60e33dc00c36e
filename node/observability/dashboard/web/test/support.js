// Starts Chromium, simulated meshes and the shop. .ci/dashboard sets NODE_PATH and PROGRAMS.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';

// Unlike `import`, this searches NODE_PATH.
const require = createRequire(import.meta.url);
const { PROGRAMS, STARLING = `${PROGRAMS}/starling`, DASHBOARD_FROM_SOURCE } = process.env;
/** Time limit of each wait, in milliseconds. */
const TIMEOUT = 20_000;
const children = [];
let browser;

const sourcePath = (path) => fileURLToPath(new URL(`../${path}`, import.meta.url));

/** Starts a program, and returns the groups of the first line of its output that matches. */
async function start(program, parameters, pattern, env = {}) {
  const child = spawn(program, parameters, { stdio: ['ignore', 'pipe', 'inherit'], env: { ...process.env, ...env } });
  await once(child, 'spawn');
  children.push(child);
  for await (const line of createInterface({ input: child.stdout })) {
    if (pattern.test(line)) return line.match(pattern).slice(1);
  }
  throw new Error(`${program} ended without a line like ${pattern}`);
}

export async function stopAll() {
  await (await browser)?.close();
  const running = children.filter((child) => child.exitCode === null && child.signalCode === null);
  await Promise.all(running.map((child) => child.kill() && once(child, 'exit')));
}

/** Returns the address of the dashboard. */
export async function simulatedMesh(nodes, services, ...flags) {
  const [address] = await start(`${PROGRAMS}/examples/simulated_mesh`, ['--nodes', nodes, '--services', services, ...flags], /^(http:.*)/);
  return address;
}

/** The shop with customers, and `starling dashboard` with the key of its owner. */
export async function openShop() {
  const env = { STARLING, SHOP_ORDERS: `${PROGRAMS}/shop-orders` };
  const [flags, work] = await start(sourcePath('../../../../examples/shop/run.sh'), ['--stay'], /^starling dashboard (--admin (.*)\/a.sock .*)/, env);
  const [address] = await start(STARLING, ['dashboard', '--no-open', ...flags.split(' ')], /^(http:.*)/);
  return { address, signal: (program, name) => process.kill(Number(readFileSync(`${work}/${program}.pid`, 'utf8')), name) };
}

/** A browser profile. `complaints` collects errors of the console and requests to other hosts. */
export async function newProfile(options = {}) {
  browser ??= require('playwright-core').chromium.launch({
    executablePath: execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim(),
    args: ['--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
  });
  const context = await (await browser).newContext({ viewport: { width: 1440, height: 900 }, reducedMotion: 'reduce', ...options });
  context.setDefaultTimeout(TIMEOUT);
  const complaints = [];
  context.on('weberror', (error) => complaints.push(error.error().stack));
  context.on('console', (message) => {
    // The port of an agent has no searches.
    const isSearch = message.text().includes('404') && message.location().url.includes('/v1/mesh/');
    if (message.type() === 'error' && !isSearch) complaints.push(message.text());
  });
  context.on('request', (request) => {
    if (!/^(http:\/\/127\.0\.0\.1:|data:)/.test(request.url())) complaints.push(`request to ${request.url()}`);
  });
  if (DASHBOARD_FROM_SOURCE) {
    await context.route((url) => !url.pathname.startsWith('/v1/'), (route) =>
      route.fulfill({ path: sourcePath(new URL(route.request().url()).pathname.slice(1) || 'index.html') }));
  }
  const open = async (address) => {
    const page = await context.newPage();
    await page.goto(address);
    return page;
  };
  return { context, complaints, open };
}

/** A profile for one test, which fails if there are complaints. */
export async function profileFor(test, options) {
  const profile = await newProfile(options);
  test.after(async () => {
    await profile.context.close();
    assert.deepEqual(profile.complaints, []);
  });
  return profile;
}

/** Waits until an element with this text is visible. */
export function sees(page, selector, hasText, timeout = TIMEOUT) {
  return page.locator(selector, { hasText }).first().waitFor({ timeout });
}

export async function assertAccessible(page) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(require('axe-core').source);
  const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ['violations'] }));
  assert.deepEqual(violations.map(({ id, nodes }) => `${page.url()} ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), []);
}
