//! Notices when this gateway gains or loses a link.

use std::collections::BTreeSet;

use starling_history::EventKind;
use starling_proto::LinkName;
use starling_proxy::ProxyState;

/// Follows the links once a second.
#[derive(Default)]
pub(super) struct LinkWatcher {
    up: BTreeSet<LinkName>,
}

impl LinkWatcher {
    /// `add_event` gets the kind, the services and the text of each event.
    pub(super) fn tick(&mut self, proxy: &ProxyState, node: &str, add_event: impl Fn(EventKind, &str, String)) {
        // A deletion and a stop have their own events.
        let links = proxy.links.served.load();
        self.up.retain(|name| links.contains_key(name));
        if proxy.drain.is_started() {
            return;
        }

        for (name, link) in links.iter() {
            let (kind, verb) = match link.is_up() {
                true if self.up.insert(name.clone()) => (EventKind::LinkUp, "connects"),
                false if self.up.remove(name) => (EventKind::LinkDown, "loses"),
                _ => continue,
            };

            let imports: Vec<_> = link.terms.borrow().own.imports.values().map(ToString::to_string).collect();
            add_event(kind, &imports.join(" "), format!("host {node} {verb} the link {name}"));
        }
    }
}
