// The view Policy: the calls that were refused, the signed documents, and their changes.

import { use } from './api.js';
import { h } from './dom.js';
import { NONE, count, duration, minute } from './format.js';
import { route, state } from './state.js';
import { callId, callTitle, glyph, note, panel, searchResult, table, tone } from './widgets.js';

/** @import { Call, DeniedRequest, Page, Policy, Resource, SignedDocument } from './api.js' */

const MAX_DOCUMENT_ROWS = 100;
const MAX_CHANGES = 20;
/** Number of unchanged lines before and after a change. */
const CONTEXT = 2;

/**
 * @param {Call[]} calls
 * @param {DeniedRequest[]} denied Examples of the refused requests, oldest first.
 */
export function refusalTable(calls, denied = []) {
  const rows = calls.map((call) => {
    const example = denied.findLast((request) => callId(request) === callId(call));
    return h('tr', { key: callId(call) },
      h('td', call.refused > 0 && [glyph('refused', 'refused now'), ' '], callTitle(call)),
      h('td.mono.optional.request', example?.method ? `${example.method} ${example.path}` : call.protocol.toUpperCase()),
      h('td.number', call.refusals?.count.toLocaleString('en')),
      h('td.number.optional', call.refusals && minute(call.refusals.since)),
      h('td', example?.policy ?? call.refused_by ?? NONE));
  });
  return table(['Call', 'Request.optional', 'Count.number', 'Since.number.optional', 'Refused by'], rows);
}

/** @param {Page} page */
export function policyView({ calls }) {
  /** @type {Resource<Policy>} */
  const found = use('policy', '/v1/mesh/policy');
  const filter = route().parameters.q ?? '';
  const matches = (/** @type {unknown[]} */ ...texts) => texts.join(' ').toLowerCase().includes(filter.toLowerCase());
  const refused = calls.filter((call) => matches(call.source, call.destination, call.refused_by));
  const all = found.data?.documents ?? [];
  const documents = all.filter((one) => matches(one.kind, one.name, one.signer)).sort((a, b) => b.at - a.at);
  const [first] = refused;
  const command = first && `starling why ${first.destination}${first.source === 'unknown' ? '' : ` --from ${first.source}`}`;
  const reason = filter
    ? `None of ${count(all.length, 'document')} matches “${filter}”.`
    : ['The mesh has no documents. ', h('code', 'starling apply'), ' adds them.'];
  const conflicts = all.filter(hasConflict).length;
  return h('div.columns.halves',
    panel('Refused in the last hour', command && h('code.end', command), { class: 'full' },
      first ? refusalTable(refused, found.data?.denied) : note(filter ? `No refused call matches “${filter}”.` : 'No policy has refused a call.')),
    panel('Documents in effect', found.data && h('span.end', conflicts ? count(conflicts, 'conflict') : 'no conflicts'), { class: !documents.length && 'full' },
      searchResult(found, 'documents', () => (documents.length > 0 ? documentTable(documents, calls) : note(reason)))),
    documents.length > 0 && panel('Changes', h('span.end', 'time as the signer wrote it'), h('ol.changes', documents.slice(0, MAX_CHANGES).map(change))));
}

/** @param {SignedDocument} signed */
function hasConflict({ conflicts }) {
  return conflicts > 0;
}

/**
 * @param {SignedDocument[]} documents
 * @param {Call[]} calls
 */
function documentTable(documents, calls) {
  const rows = documents.slice(0, MAX_DOCUMENT_ROWS).map((signed) => {
    const own = calls.filter((call) => signed.kind === 'AuthorizationPolicy' && call.refused_by?.split(/[\s,]+/).includes(signed.name));
    const refusals = own.reduce((sum, call) => sum + (call.refusals?.count ?? 0), 0);
    return h('tr', { key: `${signed.kind} ${signed.name}` },
      h('td', h('span.strong', signed.name), h('div.muted.small', signed.kind)),
      h('td.number.optional', signed.revision),
      h('td', signed.effect, hasConflict(signed) && h('div.warn', glyph('degraded'), ' another document has the same revision')),
      h('td.number', tone(refusals ? 'refused' : 'ok'), refusals.toLocaleString('en')));
  });
  return [
    table(['Document', 'Revision.number.optional', 'Effect', 'Refused.number'], rows),
    documents.length > rows.length && note(`The newest ${rows.length} of ${documents.length}.`),
  ];
}

/** @param {SignedDocument} signed */
function change({ kind, name, signer, revision, at, diff }) {
  const all = diff.split('\n').filter(Boolean);
  const isNearChange = (/** @type {number} */ index) => all.slice(Math.max(0, index - CONTEXT), index + CONTEXT + 1).some((line) => line[0] !== ' ');
  const lines = all.flatMap((line, index) => (isNearChange(index) ? [line] : isNearChange(index + 1) ? ['  …'] : []));
  return h('li', { key: `${kind} ${name}` },
    h('span.strong', signer), ` signed revision ${revision} of ${name}`, h('span.muted', `, ${duration(state.page.mesh.now - at)} ago`),
    lines.length > 0 && h('div.diff', lines.map((line) => h('div', { class: { '-': 'bad', '+': 'added' }[line[0]] }, line))));
}
