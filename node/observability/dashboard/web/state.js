// The state of the page: the route in the address, and the choices that are not part of it.

import { queryString } from './api.js';

export const state = {
  /** Length of the charts, in seconds. */
  range: 600,
  isPaused: false,
  /** How the view of a service groups its requests, and whether it takes those of the whole range. */
  breakdownBy: 'status',
  isBreakdownOfRange: false,
  /** The moment under the pointer, in Unix seconds. @type {number | null} */
  hoveredTime: null,
  /** The moment that a click or a key has chosen. @type {number | null} */
  pinnedTime: null,
  /** The service or call of the map that has the pointer or the focus. */
  highlighted: '',
  /** The latest response of `/v1/mesh`, for any view. Views are drawn only after the first. */
  page: /** @type {import('./api.js').Page} */ (/** @type {unknown} */ (null)),
};

/** Changes to the state are dispatched here as the event `change`. */
export const changes = new EventTarget();

/** @param {Partial<typeof state>} values */
export function setState(values) {
  Object.assign(state, values);
  changes.dispatchEvent(new Event('change'));
}

/** The parts of an address such as `#/service/NAME?q=TEXT`. */
export function route() {
  const [, view = '', name = '', query = ''] = location.hash.match(/^#\/([^/?]*)\/?([^?]*)\??(.*)/) ?? [];
  /** @type {Record<string, string | undefined>} */
  const parameters = Object.fromEntries(new URLSearchParams(query));
  // Unlike `decodeURIComponent`, this accepts malformed escapes.
  return { view: view || 'map', name: new URLSearchParams(`name=${name}`).get('name') ?? '', parameters };
}

/**
 * @param {string} view
 * @param {Record<string, string | undefined>} [parameters]
 */
export function link(view, parameters = {}) {
  return `#/${view}${queryString(parameters)}`;
}

/** @param {string} name */
export function serviceLink(name) {
  return link(`service/${encodeURIComponent(name)}`);
}

/**
 * The current address with other parameters. Empty ones are removed.
 * @param {Record<string, string>} parameters
 */
export function linkWith(parameters) {
  const current = route();
  return link(current.view, { ...current.parameters, ...parameters });
}

/** @param {string} address */
export function go(address) {
  location.hash = address;
}
