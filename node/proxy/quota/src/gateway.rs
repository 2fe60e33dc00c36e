//! A request of a gateway: finds the keys in its descriptors, and decides on all of them together.

use std::time::Instant;

use starling_policy::Caller;
use starling_proto::path::comparable;
use starling_proto::{ServiceName, ServicePatterns};

use crate::counters::{Slot, Verdict};
use crate::document::Limit;
use crate::key::Attribute;
use crate::meter::Source;
use crate::service::{ServiceQuota, State, Status};

/// A descriptor of Envoy's rate limit service.
#[derive(Debug, Clone)]
pub struct Descriptor<'d> {
    /// Keys and values.
    pub entries: Vec<(&'d str, &'d [u8])>,
    /// The number of requests that it counts as; 0 only checks.
    pub hits: u64,
}

/// A counter that the request concerns.
struct Claim {
    /// Index in `State::limits`.
    limit: usize,
    slot: Slot,
    hits: u64,
    /// The descriptors with this key.
    positions: Vec<usize>,
}

impl ServiceQuota {
    /// Decides on a request of a gateway, and counts it if all limits admit it. Returns the status of each descriptor: that
    /// of the limit that refuses it, or else of the one with the least room.
    pub fn check_descriptors(&self, descriptors: &[Descriptor<'_>], now: Instant) -> Vec<Option<Status>> {
        let state = &mut *self.lock();
        state.begin_gateway_request(now);

        let claims = state.claims(descriptors);
        // A *report* is the cost of requests that the gateway has already served. It is charged even beyond the limit.
        let is_report = |claim: &&Claim| claim.hits > 1 && state.limits[claim.limit].is_postpaid;
        let (reports, requests): (Vec<_>, Vec<_>) = claims.iter().partition(is_report);

        let mut refusals: Vec<_> = reports.into_iter().filter_map(|claim| state.charge_report(claim)).collect();
        refusals.extend(state.charge_together(&requests));

        let mut statuses: Vec<Option<Status>> = vec![None; descriptors.len()];
        let others = claims.iter().filter_map(|claim| Some((claim, state.enforced_status(claim.limit, claim.slot)?)));
        for (claim, status) in refusals.into_iter().chain(others) {
            let has_more_room = |known: &Status| known.retry_after.is_none() && known.remaining > status.remaining;
            for position in &claim.positions {
                if statuses[*position].as_ref().is_none_or(has_more_room) {
                    statuses[*position] = Some(status.clone());
                }
            }
        }
        statuses
    }
}

impl State {
    fn claims(&mut self, descriptors: &[Descriptor<'_>]) -> Vec<Claim> {
        let mut claims = Vec::new();
        for (limit, counters) in self.limits.iter_mut().enumerate() {
            for GatewayKey { key, hits, caller, positions } in gateway_keys(counters.limit(), descriptors) {
                counters.is_postpaid |= hits == 0;
                claims.push(Claim { limit, slot: counters.slot(key, || caller), hits, positions });
            }
        }
        claims
    }

    /// Counts requests that a gateway has already served, even beyond the limit. Returns a refusal if they exceeded it.
    fn charge_report<'c>(&mut self, claim: &'c Claim) -> Option<(&'c Claim, Status)> {
        let Claim { limit, slot, hits, .. } = *claim;
        let counters = &mut self.limits[limit];
        let fits = hits <= counters.remaining(slot);

        // The verdict comes too late, but the hits are demand.
        counters.offer(slot, hits, false, &self.group);
        counters.commit(slot, hits, Source::Allowance);
        (!fits && !counters.limit().is_audited).then(|| (claim, self.refusal(limit, slot, hits)))
    }

    /// Counts all claims, or none if an enforced limit refuses one.
    fn charge_together<'c>(&mut self, claims: &[&'c Claim]) -> Option<(&'c Claim, Status)> {
        for claim @ Claim { limit, slot, hits, .. } in claims.iter().copied() {
            if self.offer(*limit, *slot, *hits, false) == Verdict::Refuse {
                if self.on_refused(*limit).is_none() {
                    return Some((claim, self.refusal(*limit, *slot, *hits)));
                }
                break;
            }
        }

        self.commit();
        None
    }
}

/// A key in the descriptors of a request.
struct GatewayKey {
    key: u64,
    hits: u64,
    caller: String,
    /// The descriptors with this key.
    positions: Vec<usize>,
}

fn service_of(value: &[u8]) -> Option<ServiceName> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// A limit with `by` applies to the descriptors that have exactly these keys, one without to the request as a whole. Its
/// `from` and `to` look at the entries of all descriptors.
fn gateway_keys(limit: &Limit, descriptors: &[Descriptor<'_>]) -> Vec<GatewayKey> {
    let is_selected = limit.selector.as_ref().is_none_or(|selector| {
        let entries = descriptors.iter().flat_map(|descriptor| &descriptor.entries);
        let value =
            |attribute: Attribute| entries.clone().find(|(key, _)| attribute.is_named(key)).map(|entry| entry.1);
        let service = value(Attribute::Caller).and_then(service_of);
        let nobody = ServicePatterns::default();
        let caller = service.as_ref().map_or(Caller::AnyOf(&nobody), Caller::Service);
        let method = value(Attribute::Method).and_then(|method| str::from_utf8(method).ok()).unwrap_or_default();
        let target = value(Attribute::Path);
        let request = starling_policy::Request { caller, http: Some((method, target.and_then(comparable))), port: 0 };
        selector.matches_caller(caller) && selector.matches_operation(&request, target.unwrap_or_default())
    });
    if !is_selected {
        return Vec::new();
    }

    let mut keys: Vec<GatewayKey> = Vec::new();
    for (position, Descriptor { entries, hits }) in descriptors.iter().enumerate() {
        let value =
            |attribute: &Attribute| entries.iter().find(|(key, _)| attribute.is_named(key)).map(|entry| entry.1);
        let has_same_keys =
            entries.len() == limit.by.len() && limit.by.iter().all(|attribute| value(attribute).is_some());
        if !has_same_keys && !limit.by.is_empty() {
            continue;
        }

        let service = value(&Attribute::Caller).and_then(service_of);
        let key = limit.key(|attribute| match (attribute, &service) {
            (Attribute::Caller, Some(service)) => service.path().as_bytes(),
            _ => value(attribute).unwrap_or_default(),
        });

        let index = keys.iter().position(|known| known.key == key).unwrap_or_else(|| {
            let caller = service.as_ref().map_or_default(ToString::to_string);
            keys.push(GatewayKey { key, hits: 0, caller, positions: Vec::new() });
            keys.len() - 1
        });
        keys[index].hits = keys[index].hits.max(*hits);
        keys[index].positions.push(position);
    }
    keys
}
