// The views Traces and Logs. Only `starling dashboard` serves their data.

import { queryString, use } from './api.js';
import { fault } from './charts.js';
import { h } from './dom.js';
import { callerName, clock, count, latency, short, unixSeconds } from './format.js';
import { go, link, linkWith, route, serviceLink } from './state.js';
import { glyph, linkRow, note, panel, searchResult, segments, table } from './widgets.js';

/** @import { Found, FoundTrace, LogLine, Page, Resource, Trace, TraceRow, TraceSummary } from './api.js' */
/** @import { Child } from './dom.js' */

/** @typedef {LogLine & { position?: string, context?: boolean }} LogEntry */
/** @typedef {Found<LogEntry> & { since: string, until: string, continue?: string | null }} LogPage */

/** Searches cover this many seconds. */
const SEARCH_PERIOD = 3600;
const MAX_TRACE_ROWS = 100;
/** Deeper calls are not indented further. */
const MAX_INDENT = 8;
/** Choices for the number of lines on each side of an entry; the first is the default. */
const CONTEXT_LINES = ['10', '30', '100'];
const MAX_UNFOLDED_LINES = 8;
const TRACE_ID = /^[0-9a-f]{32}$/i;

/** The trace that is shown while none is chosen. It stays when newer ones arrive. */
let firstTrace = { search: '', id: '' };

/**
 * @param {Record<string, string | undefined>} filter
 * @returns {Resource<Found<TraceSummary>>}
 */
export function searchTraces(filter) {
  return use(`traces ${filter.service}`, `/v1/mesh/traces${queryString({ ...filter, since: SEARCH_PERIOD })}`);
}

/**
 * @param {Record<string, string | number | undefined>} filter
 * @returns {Resource<LogPage>}
 */
export function searchLogs(filter) {
  const name = `logs ${filter.service} ${filter.limit} ${filter.continue}`;
  return use(name, `/v1/mesh/logs${queryString({ ...filter, notable: filter.trace ? '' : 'true', since: SEARCH_PERIOD })}`);
}

/**
 * Rows with the newest first, and a row for the fault between those after it and those before.
 * @template {{ time: string }} T
 * @param {T[]} items
 * @param {number} columns
 * @param {(item: T) => Child} row
 */
function rowsWithFault(items, columns, row) {
  const main = fault();
  const firstBefore = main ? items.findIndex((item) => unixSeconds(item.time) < main.at) : -1;
  return items.map((item, index) => [
    main && index > 0 && index === firstBefore && h('tr.event', h('td', { colspan: columns }, `↑ ${clock(main.at)} ${main.text}`)),
    row(item),
  ]);
}

/**
 * @param {TraceSummary[]} traces
 * @param {(id: string) => string} linkTo
 */
export function traceTable(traces, linkTo, selected = '') {
  const row = (/** @type {TraceSummary} */ trace) => linkRow(linkTo(trace.id), clock(trace.time), { 'aria-current': trace.id === selected || null },
    h('td.request', h('span.muted', `${short(trace.service)} `), h('span.mono', trace.request)),
    trace.kind === 'failed' ? h('td.bad', trace.result) : h('td', trace.kind),
    h('td.number', latency(trace.latency)));
  return table(['Time', 'Request', 'Result', 'Took.number'], rowsWithFault(traces, 4, row));
}

export function tracesView() {
  const { q = '', kind = '', service, id } = route().parameters;
  const found = searchTraces({ q, kind, service });
  if (found.dataPath === found.path && (firstTrace.search !== found.path || !firstTrace.id)) {
    firstTrace = { search: found.path, id: found.data?.items[0]?.id ?? '' };
  }
  const shown = id ?? (TRACE_ID.test(q) ? q : found.data ? firstTrace.id : '');
  const header = [
    service && h('a.chip', { href: linkWith({ service: '' }), title: 'Show all services' }, `${short(service)} ×`),
    h('div.controls', segments('Kind', [['', 'All'], ['failed', 'Failed'], ['slow', 'Slow']], kind, (value) => go(linkWith({ kind: value, id: '' })))),
  ];
  const list = searchResult(found, 'traces', ({ items, nodes }) => (items.length > 0
    ? h('div.trace-list', traceTable(items.slice(0, MAX_TRACE_ROWS), (other) => linkWith({ id: other }), shown))
    : note(`No slow or failed request ${q || kind || service ? 'matches' : 'was recorded'}. Searched: the last hour on ${count(nodes.length, 'host')}.`)));
  const hasTrace = shown !== '' && found.failure?.status !== 404;
  return h('div.columns', { class: hasTrace && 'list' }, panel('Slow and failed requests', header, list), hasTrace && tracePanel(shown));
}

/** @param {string} id */
function tracePanel(id) {
  /** @type {Resource<FoundTrace>} */
  const found = use(`trace ${id}`, `/v1/mesh/traces/${encodeURIComponent(id)}`);
  const trace = found.data?.trace;
  const hasFailed = trace?.kind === 'failed';
  const title = trace
    ? [glyph(hasFailed ? 'failing' : trace.kind === 'ok' ? 'ok' : 'degraded', trace.kind), h('h2.mono', trace.request),
      h('span', { class: hasFailed ? 'bad strong' : 'muted' }, trace.result), h('span.muted', `from ${callerName(trace)}, ${clock(trace.time)}`)]
    : h('h2', 'Trace');
  return h('section.panel.waterfall', h('header', title, h('span.end.mono', { title: 'Trace id' }, id)), searchResult(found, 'traces', ({ lines }) => [
    trace ? waterfall(trace) : note('No searched host has this trace. Hosts keep slow and failed requests for an hour, and others briefly.'),
    h('header.divided', h('h2', 'Log lines of this request')),
    lines.length > 0 ? logTable(lines, { isBrief: true, isOldestFirst: true }) : note('No line has this trace id.'),
  ]));
}

/** @param {Trace} trace */
function waterfall({ rows, duration, corrections }) {
  const bar = (/** @type {TraceRow} */ row) => {
    const [left, width] = [row.start, row.duration].map((seconds) => (seconds / (duration || 1)) * 100);
    return h('li.span',
      h('div', { style: `padding-left: ${Math.min(row.depth, MAX_INDENT) * 12}px`, title: `${row.service} ${row.name}, recorded on host ${row.node}` },
        h('a.strong', { href: serviceLink(row.service) }, short(row.service)), h('span.muted', ` ${row.name}`)),
      h('div.track', h('i', { class: `${row.kind} ${row.failed ? 'failed' : ''}`, style: `left: ${left}%; width: ${width}%` })),
      h('div.result.small', { class: row.failed ? 'bad' : 'muted' }, row.result),
      h('div.number', latency(row.duration)));
  };
  const key = (/** @type {string} */ style, /** @type {string} */ text) => h('span', h('span.track', h('i', { class: style })), text);
  return [
    h('ol.spans', rows.map(bar)),
    h('div.legend', key('program', 'in the program'), key('hop', 'call through the mesh'), key('hop failed', 'failed'),
      corrections.map(({ node, seconds }) =>
        h('span', `The clock of host ${node} is ${latency(Math.abs(seconds))} ${seconds < 0 ? 'ahead' : 'behind'}; corrected.`))),
  ];
}

/**
 * @param {string} text
 * @param {string} searched
 */
function highlighted(text, searched) {
  const at = searched ? text.toLowerCase().indexOf(searched.toLowerCase()) : -1;
  return at < 0 ? text : [text.slice(0, at), h('mark', text.slice(at, at + searched.length)), text.slice(at + searched.length)];
}

/**
 * Folds a long entry, such as a stack trace, unless the search has matched below its first line.
 * @param {string} text
 * @param {string} searched
 */
function entryText(text, searched) {
  const [first, ...rest] = text.split('\n');
  if (rest.length < MAX_UNFOLDED_LINES) return highlighted(text, searched);

  const below = highlighted(rest.join('\n'), searched);
  return h('details', { open: Array.isArray(below) || null },
    h('summary', highlighted(first, searched), h('span.muted', ` (${rest.length} more lines)`)),
    below);
}

/**
 * The time of an entry, as a link to its context if the host can find that.
 * @param {LogEntry} line
 */
function entryTime({ time, kind, node, service, position }) {
  if (kind !== 'program' || !position) return clock(time);

  const id = `${position} ${service} ${node}`;
  const href = route().view === 'logs' ? linkWith({ id }) : link('logs', { id, service });
  return h('a.link.item', { href, title: `${time}: show the lines before and after` }, clock(time));
}

/**
 * @param {LogEntry[]} lines
 * @param {{ searched?: string, isBrief?: boolean, isOldestFirst?: boolean, selected?: LogEntry }} options
 */
export function logTable(lines, { searched = '', isBrief = false, isOldestFirst = false, selected }) {
  const columns = ['Time', 'Host.optional', 'Service', ...(isBrief ? [] : ['Trace.optional']), 'Line'];
  const row = (/** @type {LogEntry} */ line) => h('tr',
    { key: `${line.position ?? line.time} ${line.node}`, class: line.level, 'aria-current': line === selected || null },
    h('td.muted', { title: line.time }, entryTime(line)),
    h('td.optional', line.node),
    h('td', short(line.service)),
    !isBrief && h('td.optional', line.trace_id && h('a.link.item', { href: link('traces', { id: line.trace_id }) }, line.trace_id.slice(0, 8))),
    h('td.message',
      ['warning', 'error'].includes(line.level) && [glyph(line.level === 'error' ? 'failing' : 'degraded', line.level), ' '],
      line.kind === 'access' && h('span.muted', { title: 'The agent recorded this request' }, 'access '),
      entryText(line.text, searched)));
  return table(columns, isOldestFirst ? lines.map(row) : rowsWithFault(lines, columns.length, row), 'log');
}

/** @param {string} id Position, service and host of an entry. */
function contextPanel(id) {
  const [position, service = '', node] = id.split(' ');
  const { q, context = CONTEXT_LINES[0] } = route().parameters;
  const found = searchLogs({ service, node, only: 'program', continue: position, limit: 1, before_context: context, after_context: context });

  const header = [
    h('span.muted', `${short(service)} on host ${node}, oldest first`),
    h('div.controls',
      segments('Lines before and after', CONTEXT_LINES.map((lines) => [lines, `±${lines}`]), context, (value) => go(linkWith({ context: value }))),
      h('a.button', { href: linkWith({ id: '' }) }, 'Back to the search')),
  ];
  return panel('Context', header, searchResult(found, 'log lines', ({ items }) => {
    const selected = items.find((line) => line.position === position);
    return selected ? logTable(items, { searched: q, isOldestFirst: true, selected }) : note('This line was not found. Hosts keep lines for up to an hour.');
  }));
}

/**
 * The period of a search that covers only a part of the hour, with links to the rest.
 * @param {LogPage} page
 */
function pager({ since, until, continue: token }) {
  const isContinued = Boolean(route().parameters.continue);
  return (token || isContinued) && h('p.body.pager',
    h('span.muted', `This search covers ${clock(since)} to ${clock(until)}.`),
    isContinued && h('a.button', { href: linkWith({ continue: '' }) }, 'Newest lines'),
    token && h('a.button', { href: linkWith({ continue: token }) }, 'Older lines'));
}

/** @param {Page} page */
export function logsView({ choices }) {
  const { parameters } = route();
  if (parameters.id) return contextPanel(parameters.id);

  const { q = '', service, node, level = '', continue: token } = parameters;
  const found = searchLogs({ [TRACE_ID.test(q) ? 'trace' : 'grep']: q, service, node, level, continue: token });
  const { items = [], nodes = [], incomplete = false } = found.data ?? {};
  const isPartial = incomplete || Boolean(token);
  const choice = (/** @type {keyof typeof choices} */ name, /** @type {string} */ label, /** @type {string} */ all) => {
    const value = parameters[name] ?? '';
    // Lines can be older than the removal of their service.
    const known = [...choices[name], ...items.map((line) => line[name])];
    const options = [...new Set(['', value, ...known])].sort().map((one) => h('option', { key: one, value: one }, short(one) || all));
    const onchange = (/** @type {{ target: HTMLSelectElement }} */ event) => go(linkWith({ [name]: event.target.value }));
    return h('select', { 'aria-label': label, value, onchange }, options);
  };
  const header = [
    found.data && h('span.muted', `${isPartial && !token ? 'the last ' : ''}${count(items.length, 'line')}, newest first, from ${count(nodes.length, 'host')}`),
    h('div.controls',
      choice('service', 'Service', 'All services'),
      choice('node', 'Host', 'All hosts'),
      segments('Level', [['', 'All'], ['warning', 'Warnings'], ['error', 'Errors']], level, (value) => go(linkWith({ level: value })))),
  ];
  const reason = q || service || node || level || isPartial
    ? [`No line ${isPartial ? 'of the part that was searched' : 'of the last hour'} matches. `, h('a.link', { href: link('logs') }, 'Clear all filters')]
    : ['No lines in the last hour. The key ', h('code', 'log'), ' of a ', h('code', '[[service]]'), ' names the files or the journal unit of its program.'];
  return panel('Logs', header, searchResult(found, 'log lines', (page) => [
    pager(page),
    items.length > 0 ? [logTable(items.toReversed(), { searched: q }), pager(page)] : note(reason),
  ]));
}
