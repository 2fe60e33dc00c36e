// The requests of a service by status, instance, version or path.

import { queryString, use } from './api.js';
import { h } from './dom.js';
import { NONE, duration, latency, percent } from './format.js';
import { setState, state } from './state.js';
import { note, panel, searchResult, segments, table, tone } from './widgets.js';

/** @import { Breakdown, BreakdownRow, Resource } from './api.js' */

const DIMENSIONS = new Map([['status', 'Status'], ['instance', 'Instance'], ['version', 'Version'], ['path', 'Path']]);
const COLUMNS = [
  'Requests.number', 'Failed.number', 'Abandoned.number', 'Refused.number', 'Retries.number.optional', 'p50.number.optional', 'p99.number.optional',
];

/** @param {string} service */
export function breakdownPanel(service) {
  const { breakdownBy: by, isBreakdownOfRange, range } = state;
  const path = `/v1/mesh/breakdown${queryString({ service, by, since: isBreakdownOfRange ? range : null })}`;
  /** @type {Resource<Breakdown>} */
  const resource = use(path, path);

  const header = [
    segments('Group by', [...DIMENSIONS], by, (breakdownBy) => setState({ breakdownBy })),
    segments('Period', [[false, 'Now'], [true, duration(range)]], isBreakdownOfRange, (value) => setState({ isBreakdownOfRange: value })),
    resource.data && h('span.end', `last ${duration(resource.data.seconds)}`),
  ];

  return panel('Requests', header, searchResult(resource, by === 'path' ? 'paths' : 'this table', ({ rows }) => {
    const total = rows.reduce((sum, row) => sum + row.requests, 0);
    return rows.length > 0 ? table([DIMENSIONS.get(by) ?? by, ...COLUMNS], rows.map((row) => breakdownRow(row, total))) : note('None in this time.');
  }));
}

/**
 * @param {BreakdownRow} row
 * @param {number} total Requests of all rows.
 */
function breakdownRow(row, total) {
  const shareCell = (/** @type {number} */ count) => h('td.number', count > 0 && tone('failing'), count > 0 ? percent(count / row.requests) : NONE);

  return h('tr', { key: row.name },
    h('td', h('span.strong.endpoint-name', row.name)),
    h('td.number.unbroken', h('span.meter.optional', h('i', { style: `width: ${(row.requests / total) * 100}%` })), row.requests.toLocaleString('en')),
    [row.failed, row.abandoned, row.refused + row.over_quota].map(shareCell),
    h('td.number.optional', row.retries > 0 ? row.retries.toLocaleString('en') : NONE),
    h('td.number.optional', latency(row.p50)),
    h('td.number.optional', latency(row.p99)));
}
