// Numbers, times and names as text. Times are in the time zone of the browser.

import { state } from './state.js';

/** A narrow no-break space, between number and unit. */
const SPACE = '\u202f';
export const NONE = '–';

/** @param {number} value */
export function number(value) {
  if (value >= 9.95) return Math.round(value).toLocaleString('en');
  return value >= 0.05 ? value.toFixed(1) : value > 0 ? '<0.1' : '0';
}

/**
 * Such as `1 host`, `1,500 hosts`.
 * @param {number} value
 * @param {string} noun
 */
export function count(value, noun) {
  return `${value.toLocaleString('en')} ${noun}${value === 1 ? '' : 's'}`;
}

/** @param {number} share 0 to 1 */
export function percent(share) {
  const digits = share === 0 || share >= 0.0995 ? 0 : 1;
  return `${share > 0 && share < 0.0005 ? '<0.1' : (share * 100).toFixed(digits)}${SPACE}%`;
}

/** @param {number | null} seconds */
export function latency(seconds) {
  if (!seconds) return NONE;
  return seconds >= 0.9995 ? `${seconds.toFixed(1)}${SPACE}s` : `${number(seconds * 1000)}${SPACE}ms`;
}

/** @param {number} bytes Per second. */
export function throughput(bytes) {
  const power = Math.max(0, Math.min(3, Math.floor(Math.log10(bytes) / 3)));
  return `${number(bytes / 1000 ** power)}${SPACE}${['B', 'kB', 'MB', 'GB'][power]}/s`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.round(seconds))}${SPACE}s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)}${SPACE}min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)}${SPACE}h` : `${Math.round(seconds / 86_400)} days`;
}

/** @param {number | string} time Unix seconds or RFC 3339. */
export function unixSeconds(time) {
  return typeof time === 'string' ? Date.parse(time) / 1000 : time;
}

/**
 * Such as `14:02:08`.
 * @param {number | string} time
 */
export function clock(time) {
  return new Date(unixSeconds(time) * 1000).toTimeString().slice(0, 8);
}

/**
 * Such as `14:02`, with the date if it is more than 12 hours ago.
 * @param {number} time
 */
export function minute(time) {
  const date = state.page.mesh.now - time > 43_200 ? `${new Date(time * 1000).toDateString().slice(4, 10)}, ` : '';
  return date + clock(time).slice(0, 5);
}

/**
 * A name or a sentence without the namespace that all services have.
 * @param {string} text
 */
export function short(text, namespace = state.page.mesh.namespace) {
  return text.replace(/\.([\w-]+)(?![\w-]|\.\w)/g, (suffix, name) => (name === namespace ? '' : suffix));
}

/**
 * The text of a step. A cause such as `its program …` stands alone here, so it gets the name of its service.
 * @param {import('./api.js').Problem} problem
 * @param {string} text
 */
export function stepText({ subject }, text) {
  return short(text.replace(/^its program/, () => `the program of ${subject}`).replace(/^it /, () => `${subject} `));
}

/** @param {{ source: string, ingress?: boolean }} call */
export function callerName({ source, ingress }) {
  if (source !== 'unknown') return short(source);
  return ingress ? 'outside' : 'unknown caller';
}

/** @param {string} text */
export function sentence(text) {
  return `${text.charAt(0).toUpperCase()}${text.slice(1)}${text.endsWith('.') ? '' : '.'}`;
}
