//! Records when this gateway gains or loses a link, and since when its imports are unhealthy.

use std::collections::BTreeSet;
use std::time::Instant;

use starling_history::EventKind;
use starling_proto::LinkName;
use starling_proxy::ProxyState;
use starling_proxy::inbound::HealthState;

use super::Recorder;
use crate::link_reports::is_up;

/// Follows the links once a second.
#[derive(Default)]
pub(super) struct LinkWatcher {
    up: BTreeSet<LinkName>,
}

impl LinkWatcher {
    pub(super) fn tick(&mut self, proxy: &ProxyState, recorder: &Recorder) {
        // A deletion and a stop have their own events.
        let links = proxy.links.served.load();
        self.up.retain(|name| links.contains_key(name));
        let mut outages = recorder.import_outages.lock();
        let before = std::mem::take(&mut *outages);
        if links.is_empty() || proxy.drain.is_started() {
            return;
        }

        for endpoint in proxy.inbound.services.all() {
            if endpoint.application.import().is_some() && endpoint.health_state() != HealthState::Healthy {
                let key = recorder.key(&endpoint);
                let since = before.get(&key).copied().unwrap_or_else(Instant::now);
                outages.insert(key, since);
            }
        }
        drop(outages);

        for (name, link) in links.iter() {
            let (kind, verb) = match is_up(link) {
                true if self.up.insert(name.clone()) => (EventKind::LinkUp, "connects"),
                false if self.up.remove(name) => (EventKind::LinkDown, "loses"),
                _ => continue,
            };

            let imports: Vec<_> = link.terms.borrow().own.imports.values().map(ToString::to_string).collect();
            let text = format!("host {} {verb} the link {name}", recorder.node);
            recorder.add_event(kind, &recorder.node, &imports.join(" "), text);
        }
    }
}
