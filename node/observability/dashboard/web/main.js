// The frame around the views: navigation, headline, timeline and keys. Draws the page after each change.

import { dropUnused, isSettled, openSession, poll, queryString, store, stored, use } from './api.js';
import { FAILING_SHARE, axisLabels, figures, flags, mainProblem, plot, timeRange, trafficLines } from './charts.js';
import { h, measure, patch, visible } from './dom.js';
import { clock, count, minute, number, percent, short, stepText } from './format.js';
import { mapView } from './map.js';
import { policyView } from './policy.js';
import { logsView, tracesView } from './searches.js';
import { membersView, serviceView, servicesView } from './services.js';
import { changes, go, link, linkWith, route, setState, state } from './state.js';
import { errorText, glyph, missingNames, note, outcome, segments } from './widgets.js';

/** @import { Page, Resource } from './api.js' */
/** @import { Child } from './dom.js' */
/**
 * @typedef {object} View
 * @property {string} title
 * @property {string} hint For the search field.
 * @property {string} data The view of `/v1/mesh` that it needs.
 * @property {(page: Page, filter: string) => Child} draw
 */

/** The JSON value of `MissingReason::Down`. */
const MISSING_REASON_DOWN = 'it is down';

/** @type {Map<string, View>} */
const VIEWS = new Map([
  ['map', { title: 'Map', hint: 'Filter the map', data: 'map', draw: mapView }],
  ['services', { title: 'Services', hint: 'Find a service', data: 'services', draw: servicesView }],
  ['members', { title: 'Members', hint: 'Find a host', data: 'members', draw: membersView }],
  ['traces', { title: 'Traces', hint: 'Path, service, error, trace id', data: 'summary', draw: tracesView }],
  ['logs', { title: 'Logs', hint: 'Search log lines', data: 'logs', draw: logsView }],
  ['policy', { title: 'Policy', hint: 'Find a document', data: 'policy', draw: policyView }],
  ['service', { title: 'Services', hint: 'Find a service', data: 'service', draw: serviceView }],
]);
const TABS = [...VIEWS].filter(([name]) => name !== 'service');
const KEYS = [
  ['/', 'search in this view'],
  ['1 … 6', 'Map to Policy'],
  ['← ↑ ↓ →', 'move between services, rows'],
  ['Enter', 'open'],
  ['Esc', 'close, clear, back to now'],
  [', .', 'back, forward in time'],
  ['?', 'this list'],
];
const LOGO = 'M1 5.2 6.2 7C8 3.8 11.4 2.2 14.6 3.4L19 5l-3.6 1.3c.3 5.2-3.6 9.5-9.6 10.5l-3.6 1.9 2.2-3.8C6.7 13.5 7 11.4 6.2 9.8z';
const THEME_KEY = 'starling.theme';
/** Time from the last key to the search, and between checks for due requests, in milliseconds. */
const TYPING_DELAY = 200;
const POLL_CHECK_INTERVAL = 250;

const app = /** @type {HTMLElement} */ (document.getElementById('app'));
const searchField = () => /** @type {HTMLInputElement} */ (document.getElementById('search'));
const focusContent = () => document.querySelector('main')?.focus({ preventScroll: true });
const showKeys = () => document.querySelector('dialog')?.showModal();

let typingTimer = 0;
let animationFrame = 0;
/** View and service of the last address. */
let place = '';
/** Runs once the result of the search is drawn. @type {(() => void) | null} */
let afterSearch = null;

function render() {
  const { view: viewName, name, parameters } = route();
  const view = VIEWS.get(viewName) ?? TABS[0][1];
  const q = view.data === 'service' ? name : ['summary', 'logs', 'policy'].includes(view.data) ? '' : parameters.q;
  /** @type {Resource<Page>} */
  const resource = use(`mesh ${view.data} ${name}`, `/v1/mesh${queryString({ view: view.data, q, range: state.range })}`);
  state.page = resource.data ?? state.page;
  // A pinned moment stays on the axis while that moves on.
  state.pinnedTime &&= Math.max(state.pinnedTime, timeRange().start);
  const filter = new URLSearchParams(resource.dataPath?.split('?')[1]).get('q')?.trim().toLowerCase() ?? '';
  const problem = state.page && mainProblem();
  const content = resource.data ? view.draw(resource.data, filter) : !resource.failure && note('Loading…');
  patch(app, [
    header(view),
    h('section.top', { 'aria-label': 'State of the mesh' },
      h('div', { role: 'alert' }, state.page && resource.failure && staleNotice(resource)),
      state.page ? [experimentBanner(), h('div.head', headline(), momentNotice(resource)), timeline()] : noData(resource),
      // Without figures, so that a screen reader speaks only when the problem changes.
      h('div.reader-only', { role: 'status' }, state.page && (problem ? short(`${problem.subject} needs attention: ${problem.cause}`) : 'No problems'))),
    h('main', { tabindex: -1 }, content),
    footer(),
    h('dialog', { 'aria-label': 'Keys' }, h('h2', 'Keys'), h('dl', KEYS.map(([key, text]) => [h('dt', h('kbd', key)), h('dd', text)])),
      h('button.button', { onclick: () => document.querySelector('dialog')?.close() }, 'Close')),
  ]);
  document.title = visible(`${problem ? '(!) ' : ''}${name || view.title} · Starling`);
  dropUnused();
  pollNow();
  if (measure()) {
    render();
  } else if (isSettled()) {
    const action = afterSearch;
    afterSearch = null;
    action?.();
  }
}

function pollNow() {
  poll(!state.isPaused && !document.hidden, render);
}

function renderSoon() {
  cancelAnimationFrame(animationFrame);
  animationFrame = requestAnimationFrame(render);
}

/** @param {View} view */
function header(view) {
  /** @type {(label: string, attributes: import('./dom.js').Attributes, ...shapes: Child[]) => Child} */
  const icon = (label, attributes, ...shapes) =>
    h('button.icon', { 'aria-label': label, title: label, ...attributes }, h('svg', { viewBox: '0 0 16 16', 'aria-hidden': true }, shapes));
  return h('header.bar',
    h('button.skip', { onclick: focusContent }, 'Skip to content'),
    h('a.brand', { href: link('map') }, h('svg', { viewBox: '0 0 20 20', 'aria-hidden': true }, h('path', { d: LOGO })),
      'Starling ', h('span', state.page?.mesh.name)),
    h('nav.nav', { 'aria-label': 'Views' },
      TABS.map(([name, { title }]) => h('a', { href: link(name), 'aria-current': title === view.title ? 'page' : null }, title))),
    h('div.find', { role: 'search' },
      h('input', { id: 'search', type: 'search', placeholder: view.hint, 'aria-label': view.hint, autocomplete: 'off', spellcheck: false }, {
        oninput: () => {
          clearTimeout(typingTimer);
          typingTimer = setTimeout(search, TYPING_DELAY);
        },
      }),
      h('kbd', { 'aria-hidden': true }, '/')),
    segments('Time range', [[300, '5 min'], [600, '10 min'], [3600, '1 h']], state.range, (range) => setState({ range, pinnedTime: null })),
    icon('Pause updates and motion', { 'aria-pressed': state.isPaused, onclick: () => setState({ isPaused: !state.isPaused }) },
      h('path', { d: 'M5.5 3.5v9M10.5 3.5v9' })),
    icon('Light or dark', { onclick: switchTheme }, h('circle', { cx: 8, cy: 8, r: 6 }), h('path', { d: 'M8 2a6 6 0 0 1 0 12z', fill: 'currentColor' })));
}

/** One line for all running faults of `starling chaos`. */
function experimentBanner() {
  const { faults, now, members, missing } = state.page.mesh;
  if (faults.length === 0) return null;

  const [first] = faults;
  const others = faults.length > 1 ? `, and ${count(faults.length - 1, 'further fault')}` : '';
  const seconds = Math.max(0, ...faults.map((fault) => (fault.until ?? Infinity) - now));
  const time = Number.isFinite(seconds) ? `${Math.floor(seconds / 60)}:${String(seconds % 60).padStart(2, '0')} left` : 'until it is stopped';
  return h('p.experiment',
    h('span', h('b', 'Experiment: '), `${first.effect}${others} · ${time} · ${members - missing.length} of ${count(members, 'host')} visible`),
    h('code', `starling chaos stop ${others ? '--all' : first.name} --dir CA`));
}

function headline() {
  const [problem, { mesh, total }] = [mainProblem(), state.page];
  if (!problem) {
    const text = total.rate > 0 || total.series.bytes.at(-1) ? 'All services respond' : `No requests ${mesh.calls > 0 ? 'now' : 'in the last hour'}`;
    // Impatient clients look like long polls that are cancelled.
    const abandoned = total.abandoned / total.requests;
    const caveat = abandoned >= FAILING_SHARE && `, but clients have given up ${percent(abandoned)} of the recent requests`;
    return h('div', h('h1', glyph(mesh.calls > 0 ? 'ok' : 'degraded'), text, caveat));
  }
  const effect = short(problem.effect).split(/([\d.]+ %)/).map((part, index) => (index % 2 ? h('span.unbroken.bad', part) : part));
  return h('div',
    h('h1', glyph(problem.severity), h('a', { href: problem.to }, short(problem.subject)), ' ', effect,
      ` since ${minute(problem.since)}: ${short(problem.cause)}`),
    h('ol.steps', problem.steps.map((step) => h('li', h('a', { href: step.to }, h('time', clock(step.at)), ' ', stepText(problem, step.text))))));
}

/** @param {Resource<Page>} resource */
function noData({ failure }) {
  if (!failure) return h('h1', 'Loading…');
  return [h('h1', glyph('degraded'), failure.status === 401 ? 'This page has no session' : 'No data'), h('p.steps.lead', h('span', errorText(failure)))];
}

/** @param {Resource<Page>} resource */
function staleNotice({ failure, received }) {
  const since = clock(received ?? state.page.mesh.now);
  return failure && h('p.stale', glyph('degraded'), h('b', ` This data is old: no update since ${since}. `), errorText(failure));
}

/** @param {Resource<Page>} resource */
function momentNotice({ received }) {
  // Members that are down are among the problems.
  const silent = state.page.mesh.missing.filter((member) => member.reason !== MISSING_REASON_DOWN);
  const names = silent.length > 3 ? count(silent.length, 'member') : silent.map((member) => member.node).join(', ');
  return h('div.pin', { role: 'status' },
    silent.length > 0 && h('a.chip', { href: link('members'), title: missingNames(silent) }, glyph('degraded'), `No data from ${names}`),
    state.isPaused && h('span.chip', `Paused at ${clock(received ?? state.page.mesh.now)}`),
    state.pinnedTime !== null && [
      h('span.chip', `Numbers of ${clock(state.pinnedTime)}`),
      h('button.button', { onclick: () => setState({ pinnedTime: null }) }, 'Back to now', h('kbd', 'Esc')),
    ]);
}

function timeline() {
  const { total, mesh } = state.page;
  const { rate, grade } = figures(total);
  const scope = mesh.missing.length > 0 ? `${mesh.members - mesh.missing.length} of ${count(mesh.members, 'host')}` : 'Whole mesh';
  return mesh.calls > 0 && h('div.time',
    h('div.row', h('div'), flags(), h('div')),
    h('div.row',
      h('div.label.small', h('div.muted', scope), 'requests, ', h('span.bad', 'not served')),
      plot(trafficLines(total), { height: 40, label: 'Requests and share of those not served' }),
      h('div.value.small', h('b', number(rate)), '/s', h('div', { class: grade !== 'ok' && 'bad' }, outcome(total, ' failed')))),
    h('div.row', h('div'), axisLabels(), h('div')));
}

function footer() {
  if (!state.page) return h('footer');
  const { node, version, now, members, missing } = state.page.mesh;
  return h('footer',
    h('span', `Node ${node}, Starling ${version}. ${clock(now)}.`),
    h('span', `${members - missing.length} of ${count(members, 'member')} responded${missing.length > 0 ? `; missing: ${missingNames(missing)}` : ''}.`),
    h('button.link', { onclick: showKeys }, 'Keys ', h('kbd', '?')));
}

function switchTheme() {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  style.colorScheme = isDark ? 'light' : 'dark';
  store(THEME_KEY, style.colorScheme);
}

/** Puts the text of the search field into the address. Only the first change adds an entry to the history of the browser. */
function search() {
  clearTimeout(typingTimer);
  const [{ view, parameters }, q] = [route(), searchField().value];
  if (q === (parameters.q ?? '')) return;
  history[parameters.q ? 'replaceState' : 'pushState'](null, '', view === 'service' ? link('services', { q }) : linkWith({ q, sel: '', id: '' }));
  place = `${route().view}/`;
  render();
}

/** @param {KeyboardEvent} event */
function onSearchKey(event) {
  if (event.key === 'Escape') {
    event.preventDefault();
    if (!searchField().value) focusContent();
    searchField().value = '';
    search();
  } else if (event.key === 'Enter' || event.key === 'ArrowDown') {
    event.preventDefault();
    search();
    afterSearch = () => {
      const first = /** @type {HTMLElement | null} */ (document.querySelector('main .node[tabindex="0"], main .item'));
      first?.focus();
      if (event.key === 'Enter' && route().view !== 'logs') first?.click();
    };
    render();
  }
}

/** @param {KeyboardEvent} event */
function onKey(event) {
  const [{ key }, target] = [event, /** @type {HTMLElement} */ (event.target)];
  if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing || target.closest('dialog, select')) return;
  const { view, parameters } = route();
  if (target === searchField()) {
    onSearchKey(event);
  } else if (key === 'Escape') {
    if (state.pinnedTime !== null) setState({ pinnedTime: null });
    else if (parameters.sel || parameters.q) go(linkWith(parameters.sel ? { sel: '' } : { q: '' }));
    else if (view === 'service') go(link('services'));
  } else if (key === '/') {
    event.preventDefault();
    searchField().focus();
    searchField().select();
  } else if (key === '?') {
    showKeys();
  } else if (/^[1-6]$/.test(key)) {
    go(link(TABS[Number(key) - 1][0]));
  } else if ((key === ',' || key === '.') && state.page) {
    const { start, end } = timeRange();
    const time = Math.max(start, (state.pinnedTime ?? end) + (key === ',' ? -1 : 1) * state.page.axis.step);
    setState({ pinnedTime: time < end ? time : null });
  } else if ((key === 'ArrowDown' || key === 'ArrowUp') && target.matches('.item')) {
    event.preventDefault();
    const items = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('main .item')]);
    items[items.indexOf(target) + (key === 'ArrowDown' ? 1 : -1)]?.focus();
  }
}

async function onAddressChange() {
  await openSession();
  const [{ view, name, parameters }, before] = [route(), place];
  place = `${view}/${name}`;
  clearTimeout(typingTimer);
  // Elements that disappear under the pointer get no event.
  state.hoveredTime = null;
  if (place !== before) state.highlighted = '';
  render();
  searchField().value = parameters.q ?? '';
  if (before && (place !== before || document.activeElement === document.body)) {
    focusContent();
    scrollTo(0, 0);
  }
}

document.documentElement.style.colorScheme = stored(THEME_KEY) ?? '';
await onAddressChange();
changes.addEventListener('change', renderSoon);
addEventListener('resize', renderSoon);
addEventListener('hashchange', onAddressChange);
addEventListener('keydown', onKey);
setInterval(pollNow, POLL_CHECK_INTERVAL);
