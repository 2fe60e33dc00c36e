// Writes the pictures of the documentation into a directory, from the shop example. `just screenshots` runs it.

import { execFileSync } from 'node:child_process';
import { mkdirSync, writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { newProfile, openShop, sees, stopAll } from './support.js';

const MAX_BYTES = 150_000;
/** Durations that give the charts their shape, in milliseconds. */
const HEALTHY = 100_000;
const FAULTY = 45_000;
/** A slow program is suspended for this long, again and again. In milliseconds. */
const SUSPENSION = 400;
const [directory] = process.argv.slice(2);

/** Takes a picture of the page, down to the end of an element. */
async function save(page, name, lastElement) {
  await page.mouse.move(0, 0);
  const { y, height } = await page.locator(lastElement).last().boundingBox();
  const picture = await page.screenshot({ fullPage: true, clip: { x: 0, y: 0, width: page.viewportSize().width, height: y + height + 12 } });
  const small = execFileSync('pngquant', ['--nofs', '--strip', '-'], { input: picture });
  if (small.length > MAX_BYTES) throw new Error(`${name} has ${small.length} bytes; the limit is ${MAX_BYTES}`);
  writeFileSync(`${directory}/dashboard-${name}.png`, small);
}

try {
  mkdirSync(directory, { recursive: true });
  const shop = await openShop();
  const page = await (await newProfile({ viewport: { width: 1360, height: 760 }, timezoneId: 'UTC' })).open(shop.address);
  await page.evaluate(() => document.documentElement.style.setProperty('--sans', 'Inter'));
  const show = async (view, selector, text) => {
    await page.evaluate((hash) => (location.hash = hash), `#/${view}`);
    await sees(page, selector, text);
  };
  await sleep(HEALTHY);
  await show('service/cart.shop', 'td', 'orders');
  await save(page, 'callers', '.panel:has(h2:text("Called by"))');

  await show('service/catalog.shop', 'td', 'front');
  const signalCatalogs = (name) => ['catalog-b', 'catalog-c'].forEach((program) => shop.signal(program, name));
  let isSlow = true;
  const slowness = (async () => {
    while (isSlow) {
      signalCatalogs('SIGSTOP');
      await sleep(SUSPENSION);
      signalCatalogs('SIGCONT');
      await sleep(SUSPENSION / 10);
    }
  })();
  try {
    await sleep(FAULTY);
    await sees(page, 'h1', /^catalog is slow/);
    await save(page, 'service', '.panel:has(h2:text("Slow and failed"))');
  } finally {
    isSlow = false;
    await slowness;
  }

  await sleep(FAULTY);
  shop.signal('pricing', 'SIGKILL');
  await sleep(FAULTY);
  await show('map', 'h1', /^pricing fails/);
  await sees(page, '.node', 'pricing');
  await save(page, 'map', 'main .panel');
  await page.emulateMedia({ colorScheme: 'dark' });
  await show('map?sel=pricing.shop', '.side', 'Open pricing');
  await save(page, 'map-dark', 'main .panel');
  await page.emulateMedia({ colorScheme: 'light' });
  await show('traces?kind=failed&service=front.shop&q=bread', '.waterfall .log', 'no price');
  await save(page, 'trace', '.waterfall');
} finally {
  await stopAll();
}
