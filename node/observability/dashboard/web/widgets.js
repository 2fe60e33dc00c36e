// The parts that several views have: glyphs, panels, tables, and notes on missing data.

import { figures, isStream, plot, timeRange, trafficLines } from './charts.js';
import { h } from './dom.js';
import { NONE, callerName, clock, count, duration, latency, number, percent, sentence, short, throughput } from './format.js';
import { go, link, serviceLink } from './state.js';

/** @import { Call, Coverage, ErrorResponse, Missing, Resource, Severity, Traffic } from './api.js' */
/** @import { Attributes, Child } from './dom.js' */

/** Maximum number of rows of a table of calls, and of names of missing members. */
const MAX_CALL_ROWS = 40;
const MAX_MISSING_NAMES = 20;
/** @type {Severity[]} */
export const SEVERITIES = ['ok', 'degraded', 'refused', 'failing'];

/** The shape carries the state; its color only repeats it. */
const SHAPES = {
  ok: { stroke: 'M1 6.5 4.5 10 11 2.5' },
  ready: { fill: 'M2 2h8v8H2z' },
  standby: { stroke: 'M2.7 2.7h6.6v6.6H2.7z' },
  failing: { fill: 'M6 .6 11.8 11H.2z', cutout: 'M6 4.4v3M6 8.4v1.2' },
  degraded: { fill: 'M6 .6a5.4 5.4 0 1 0 .01 0z', cutout: 'M6 3v3.6M6 7.9v1.3' },
  refused: { stroke: 'M6 .8a5.2 5.2 0 1 0 .01 0M2.5 9.5 9.5 2.5' },
  limit: { fill: 'M2 2h8v8H2zM3.2 3.2V6h5.6V3.2z' },
  down: { stroke: 'M2.2 2.2 9.8 9.8M9.8 2.2 2.2 9.8' },
  plaintext: { stroke: 'M2 5.5h8V11H2zM3.8 5.5V3.4a2.2 2.2 0 0 1 4.2-.9' },
};

/**
 * @param {keyof typeof SHAPES} shape
 * @param {string} [label] Omit it if the text beside the glyph says the same.
 */
export function glyph(shape, label) {
  return h('span.glyph', { class: shape }, label ? { role: 'img', 'aria-label': label, title: label } : { 'aria-hidden': true },
    h('svg', { viewBox: '0 0 12 12' }, Object.entries(SHAPES[shape]).map(([part, d]) => h(`path.${part}`, { d }))));
}

/** @param {Severity} grade */
export function tone(grade) {
  return { class: { ok: '', degraded: 'warn strong', refused: 'bad strong', failing: 'bad strong' }[grade] };
}

/**
 * @param {string} title
 * @param {Child} header Follows the title.
 * @param {...(Child | Attributes)} content
 */
export function panel(title, header, ...content) {
  return h('section.panel', { key: title }, h('header', h('h2', title), header), ...content);
}

/** @param {...Child} content */
export function note(...content) {
  return h('p.body.muted', content);
}

/**
 * A group of buttons of which one is pressed.
 * @template T
 * @param {string} label
 * @param {[T, string][]} choices
 * @param {T} current
 * @param {(value: T) => void} choose
 */
export function segments(label, choices, current, choose) {
  return h('div.segments', { role: 'group', 'aria-label': label },
    choices.map(([value, text]) => h('button', { 'aria-pressed': value === current, onclick: () => choose(value) }, text)));
}

/**
 * @param {string[]} columns Titles, each followed by its classes: `p50.number.optional`.
 * @param {Child} rows
 */
export function table(columns, rows, className = '') {
  const head = columns.map((column) => column.split('.')).map(([title, ...classes]) => h('th', { scope: 'col', class: classes.join(' ') }, title));
  return h('div.scroll', h('table', { class: className }, h('thead', h('tr', head)), h('tbody', rows)));
}

/**
 * A row that opens a link. Its first cell has the link, for keyboards and screen readers.
 * @param {string} href
 * @param {Child} title
 * @param {...(Child | Attributes)} cells
 */
export function linkRow(href, title, ...cells) {
  const onclick = (/** @type {MouseEvent & { target: Element }} */ event) => {
    if (!event.target.closest('a, .plot') && getSelection()?.isCollapsed !== false) go(href);
  };
  return h('tr.linked', { key: href, onclick }, h('td', h('a.item', { href }, title)), ...cells);
}

/** The titles for `trafficCells`. */
export function trafficColumns() {
  const { start, end } = timeRange();
  return [`Last ${duration(end - start)}.optional`, 'Rate.number', 'Failed.number', 'p50.number.optional', 'p95.number.optional', 'p99.number'];
}

/**
 * Requests per second, or bytes per second for TCP and UDP.
 * @param {Traffic} traffic
 */
export function volume(traffic) {
  const { rate, bytes } = figures(traffic);
  if (!isStream(traffic)) return `${number(rate)}/s`;
  return bytes || !rate ? throughput(bytes) : `${number(rate)} conn/s`;
}

/**
 * The share of calls that were not served. It says `refused` or `abandoned` if nearly all of them were.
 * @param {Traffic} traffic
 */
export function outcome(traffic, suffix = '') {
  const { unsuccessful, failed, abandoned, refused } = figures(traffic);
  const nearlyAll = (failed + abandoned + refused) * 0.95;
  if (refused > nearlyAll) return unsuccessful >= 0.995 ? 'refused' : `${percent(unsuccessful)} refused`;
  return percent(unsuccessful) + (abandoned > nearlyAll ? ' abandoned' : suffix);
}

/** @param {Traffic} traffic */
export function trafficCells(traffic) {
  const { grade, rate, refused, ...now } = figures(traffic);
  const [p50, p95, p99] = [now.p50, now.p95, now.p99].map((seconds) => (refused > rate / 2 ? null : seconds));
  return [
    h('td.spark.optional', plot(trafficLines(traffic), { height: 20 })),
    h('td.number', volume(traffic)),
    h('td.number', tone(grade), rate ? outcome(traffic) : NONE),
    h('td.number.optional', latency(p50)),
    h('td.number.optional', latency(p95)),
    isStream(traffic) ? h('td.number.muted', `${traffic.open} open`) : h('td.number', latency(p99)),
  ];
}

/**
 * Higher for worse and for busier traffic. Similar rates count as equal, so that rows do not swap with each update.
 * @param {Traffic} traffic
 */
export function urgency({ failed, timed_out: timedOut, refused, over_quota: overQuota, rate }) {
  return (failed + timedOut ? 200 : refused + overQuota ? 100 : 0) + Math.floor(Math.log10(1 + rate));
}

/** @param {Pick<Call, 'source' | 'destination'>} call */
export function callId(call) {
  return `${call.source}>${call.destination}`;
}

/** @param {Call} call */
export function callTitle(call) {
  return [callerName(call), h('span.muted', ' → '), short(call.destination)];
}

/**
 * @param {Call[]} calls
 * @param {'Call' | 'Caller' | 'Service'} column Both ends, the source, or the destination.
 * @param {(call: Call) => string} [selectionLink] The link that shows a call on the map.
 */
export function callTable(calls, column, selectionLink = (call) => link('map', { q: call.destination, sel: callId(call) })) {
  const sorted = calls.toSorted((a, b) => urgency(b) - urgency(a) || callId(a).localeCompare(callId(b)));
  const rows = sorted.slice(0, MAX_CALL_ROWS).map((call) => {
    const title = { Call: callTitle(call), Caller: callerName(call), Service: short(call.destination) }[column];
    const href = column === 'Service' ? serviceLink(call.destination) : selectionLink(call);
    return linkRow(href, [title, !call.encrypted && [' ', glyph('plaintext', 'not encrypted')]], trafficCells(call));
  });
  return table([column, ...trafficColumns()], rows);
}

/**
 * Such as `a, b (it is down); c (no response)`.
 * @param {Missing[]} missing
 */
export function missingNames(missing) {
  const named = missing.slice(0, MAX_MISSING_NAMES);
  const nodes = (/** @type {string} */ reason) => named.filter((one) => one.reason === reason).map((one) => one.node).join(', ');
  const text = [...new Set(named.map((one) => one.reason))].map((reason) => `${nodes(reason)} (${reason})`).join('; ');
  return missing.length > named.length ? `${text}; and ${missing.length - named.length} more` : text;
}

/**
 * An error and its hint, with commands in backticks as code.
 * @param {ErrorResponse} response
 */
export function errorText({ error, hint }) {
  const text = [error, hint].flatMap((part) => (part ? [sentence(part)] : [])).join(' ');
  return text.split('`').map((part, index) => (index % 2 ? h('code', part) : part));
}

/**
 * The result of a search with notes on what it lacks, or the reason why there is none.
 * @template {Coverage} T
 * @param {Resource<T>} resource
 * @param {string} subject Plural, such as `log lines`.
 * @param {(data: T) => Child} draw
 * @returns {Child}
 */
export function searchResult({ data, failure, received, path, dataPath }, subject, draw) {
  const withKey = h('code', 'starling dashboard --remote-key FILE');
  if (failure?.status === 404) {
    return note(`This port does not serve ${subject}, because every program of the host can read it. `,
      h('code', 'starling dashboard'), ' shows those of this host, ', withKey, ' those of all hosts.');
  }
  const warning = (/** @type {Child[]} */ ...text) => h('p.body.small', glyph('degraded'), ' ', text);
  if (failure && (!data || path !== dataPath)) return warning(errorText(failure));
  if (!data) return note('Searching…');
  const { missing = [], need_key: locked = 0, problems = [] } = data;
  return [
    failure && warning(`Not updated since ${clock(received ?? 0)}. `, errorText(failure)),
    missing.length > 0 && warning(`Not searched: ${missingNames(missing)}.`),
    locked > 0 && warning(`Not searched: ${count(locked, 'other host')}. Use the key of an auditor: `, withKey),
    problems.slice(0, MAX_MISSING_NAMES).map((problem) => warning(errorText(problem))),
    draw(data),
  ];
}
