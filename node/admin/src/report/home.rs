//! Where a service lives, and which of its instances are held.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use starling_history::states;
use starling_proto::{Finding, Place, ServiceName, Severity, short_list};

/// Maximum number of places that a message names.
const MAX_NAMED: usize = 5;

states! {
    /// The origin of a service's home.
    pub enum HomeSource {
        /// A `Home` document.
        Declared = "declared",
        /// The first place that offered the service with storage.
        FirstSeen = "first seen",
        /// The service has no home, so all its instances serve.
        None = "none",
    }
}

/// `starling home`: a service that has a home, held instances, or instances that may have different data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct HomeReport {
    /// The service.
    pub service: ServiceName,
    /// The origin of its home.
    pub source: HomeSource,
    /// The places of the home. Empty if it is declared to be anywhere, or if this node has not seen a first-seen home.
    pub places: Vec<Place>,
    /// No instance in the home runs.
    pub down: bool,
    /// The service is known to get TCP connections that are not HTTP.
    pub tcp: bool,
    /// Its containers or pods have storage, and neither a declaration, a label nor a strict check says which of them serve.
    pub undeclared_storage: bool,
    /// This node holds an instance only until other members have said where the service lives.
    #[serde(default)]
    pub deciding: bool,
    /// The instances outside the home.
    pub held: Vec<HeldReport>,
    /// The instances that share the service's TCP connections, although they may have different data.
    pub pooled: Vec<String>,
}

/// An instance outside the home of its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldReport {
    /// Its place.
    pub place: Place,
    /// Its instance name.
    pub instance: String,
    /// The name of its container, if it has one.
    pub container: Option<String>,
    /// Programs call it at its own address or Compose name. A first-seen home lets them, and a declared one refuses them.
    pub local_callers: bool,
    /// The other services that are held because they lead to the same port.
    pub other_names: Vec<ServiceName>,
    /// It gets no HTTP requests either.
    #[serde(default)]
    pub all_protocols: bool,
    /// The services whose containers on its host are held, because they may use this copy.
    #[serde(default)]
    pub held_with: Vec<ServiceName>,
}

impl HomeReport {
    /// Whether the report explains the state of this service.
    pub fn concerns(&self, service: &ServiceName) -> bool {
        self.service == *service
            || self.held.iter().any(|held| held.other_names.contains(service) || held.held_with.contains(service))
    }

    /// The places of the held instances, each once.
    pub fn held_places(&self) -> Vec<&Place> {
        let mut places: Vec<_> = self.held.iter().map(|held| &held.place).collect();
        places.sort_unstable();
        places.dedup();
        places
    }

    /// The description of the hold, which all reports print. `None` if no instance is held.
    ///
    /// It is an error if the hold withholds calls that nobody has declared, and only a note if it has no effect. The hint has one command on each line.
    pub fn hold(&self) -> Option<Finding> {
        let first = self.held.first()?;
        let is_declared = self.source == HomeSource::Declared;
        let has_local_callers = self.held.iter().any(|held| held.local_callers);

        let held_with: BTreeSet<_> = self.held.iter().flat_map(|held| &held.held_with).collect();

        let severity = if !is_declared && !self.tcp && !self.held.iter().any(|held| held.all_protocols) {
            Severity::Note
        } else if !is_declared || self.down || has_local_callers || !held_with.is_empty() {
            Severity::Error
        } else {
            Severity::Warning
        };

        let mut message = self.describe_hold();
        if severity == Severity::Note {
            message.push_str(", but only for TCP connections that are not HTTP");
        } else if has_local_callers && is_declared {
            message.push_str(", and calls to its address or Compose name are refused");
        } else if has_local_callers {
            message.push_str(", but calls to its address or Compose name still reach it");
        }
        if !held_with.is_empty() {
            message = format!("{message}; the containers of {} beside it get no mesh calls", names(held_with));
        }
        Some(Finding::new(severity, message).with_hint(self.commands(first)))
    }

    fn describe_hold(&self) -> String {
        let Self { service, source, .. } = self;
        let held = self.held_places();
        let is_held = if held.len() == 1 { "is held" } else { "are held" };
        let held = names(held);
        if *source == HomeSource::None {
            return format!("{service}: {held} {is_held} until the other members have said where the service lives");
        }

        let home = match self.places.first() {
            Some(Place::Host(_)) => format!("on {}", names(&self.places)),
            Some(Place::Pods { .. }) => format!("in {}", names(&self.places)),
            None => "elsewhere".to_owned(),
        };
        let state = if self.down { ", which is down" } else { "" };

        let mut other_names: Vec<_> = self.held.iter().flat_map(|held| &held.other_names).collect();
        other_names.sort_unstable();
        other_names.dedup();
        let also = if other_names.is_empty() { String::new() } else { format!(" (also as {})", names(other_names)) };

        format!("{service} lives {home} ({source}){state}; {held} {is_held}{also}")
    }

    fn commands(&self, held: &HeldReport) -> String {
        let service = &self.service;
        let place = &held.place;
        let is_declared = self.source == HomeSource::Declared;

        let removal = match (&held.container, place) {
            // The engine may restart a container that is only stopped.
            (Some(container), _) => format!("docker stop {container} && docker rm {container}"),
            (None, Place::Host(_)) => format!("starling deregister {service}, or remove its [[service]]"),
            (None, Place::Pods { service: own, .. }) if own == service => {
                format!("kubectl -n {} delete service {}, and stop its pods", own.namespace(), own.name())
            }
            (None, Place::Pods { service: own, .. }) => {
                format!("kubectl -n {} annotate service {} starling.mesh/also-serves-", own.namespace(), own.name())
            }
        };
        let is_unwanted = if is_declared { "is not needed" } else { "was a mistake" };

        let mut commands = vec![
            (format!("if {place} has the data:"), format!("starling home {service} {place} --dir CA")),
            ("if any instance may serve:".to_owned(), format!("starling home {service} --anywhere --dir CA")),
            (format!("if {place} {is_unwanted}:"), removal),
        ];
        if !is_declared {
            let label = match (&held.container, place) {
                (Some(_), _) => "add the label starling.replicated=true",
                (None, Place::Host(_)) => "write replicated = true, or register it with --replicated",
                (None, Place::Pods { .. }) => "add the annotation starling.mesh/replicated=true",
            };
            commands.insert(2, (format!("if {place} has the same data:"), label.to_owned()));
        }

        let width = commands.iter().map(|(condition, _)| condition.len()).max().unwrap_or_default();
        let lines = commands.iter().map(|(condition, command)| format!("{condition:width$}  {command}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// The warning that instances with different data may share the calls. `None` if none do.
    pub fn pooling(&self) -> Option<Finding> {
        let service = &self.service;
        self.pooled.first()?;

        let message = format!(
            "{service}: calls are balanced among instances that may have different data: {}",
            names(&self.pooled)
        );
        let remedy = if self.source == HomeSource::Declared {
            "if one copy has the data:   stop or deregister the others on its host".to_owned()
        } else {
            format!("if one place has the data:  starling home {service} PLACE --dir CA")
        };
        let hint = format!("{remedy}\nif any instance may serve:  starling home {service} --anywhere --dir CA");
        Some(Finding::warning(message).with_hint(hint))
    }
}

fn names<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    short_list(&items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>(), MAX_NAMED)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(source: HomeSource) -> HomeReport {
        let held = HeldReport {
            place: "b".parse().unwrap(),
            instance: "shop-db-1-b".to_owned(),
            container: Some("shop-db-1".to_owned()),
            local_callers: false,
            other_names: Vec::new(),
            all_protocols: false,
            held_with: Vec::new(),
        };
        HomeReport {
            service: "db.shop".parse().unwrap(),
            source,
            places: vec!["a".parse().unwrap()],
            down: false,
            tcp: true,
            undeclared_storage: false,
            deciding: false,
            held: vec![held],
            pooled: Vec::new(),
        }
    }

    #[test]
    fn hold_names_the_home_and_a_command_for_each_case() {
        let hold = HomeReport { down: true, ..report(HomeSource::FirstSeen) }.hold().unwrap();

        assert_eq!(hold.message, "db.shop lives on a (first seen), which is down; b is held");
        assert_eq!(
            hold.hint,
            "if b has the data:          starling home db.shop b --dir CA\n\
             if any instance may serve:  starling home db.shop --anywhere --dir CA\n\
             if b has the same data:     add the label starling.replicated=true\n\
             if b was a mistake:         docker stop shop-db-1 && docker rm shop-db-1"
        );
    }

    #[test]
    fn hold_is_an_error_if_it_is_undeclared_or_calls_fail() {
        for (source, down, tcp, local_callers, expected) in [
            (HomeSource::FirstSeen, false, true, false, Severity::Error),
            (HomeSource::FirstSeen, false, true, true, Severity::Error),
            (HomeSource::FirstSeen, true, true, false, Severity::Error),
            (HomeSource::FirstSeen, true, false, false, Severity::Note),
            (HomeSource::Declared, false, false, false, Severity::Warning),
            (HomeSource::Declared, false, true, true, Severity::Error),
            (HomeSource::Declared, true, false, false, Severity::Error),
        ] {
            let mut report = HomeReport { down, tcp, ..report(source) };
            report.held[0].local_callers = local_callers;

            assert_eq!(report.hold().unwrap().severity, expected, "{report:?}");
        }
    }
}
