//! Logs and counts the events of the engine, and records diagnostics for the operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_gossip::{Engine, Event, Refusal, Rejection};
use starling_proto::Port;
use starling_proto::release::PREVIOUS_RELEASE;

use crate::counters::{Counters, increment};

/// Maximum number of problems; the one not seen for longest is dropped.
const MAX_DIAGNOSTICS: usize = 64;
/// A problem is over if it was not seen for this time.
const TTL: Duration = Duration::from_mins(10);
/// Replaces [`TTL`] for problems that are seen at least once a minute while they last.
const REPEATED_TTL: Duration = Duration::from_secs(90);

/// Logs and counts events.
pub(crate) struct EventLog {
    counters: Arc<Counters>,
    diagnostics: Diagnostics,
}

impl EventLog {
    pub(crate) fn new(counters: Arc<Counters>) -> Self {
        Self { counters, diagnostics: Diagnostics::default() }
    }

    /// Recent problems that an operator should fix.
    pub(crate) fn diagnostics(&self) -> Vec<Diagnostic> {
        self.diagnostics.current(Instant::now())
    }

    pub(crate) fn on_event(&self, event: Event, engine: &Engine) {
        let counters = &self.counters;
        match event {
            Event::Joined { node, name } => {
                increment(&counters.joins);
                tracing::debug!(node = %node.short(), name, "states exchanged");
            }
            Event::KeyInUse { generation, address } => {
                let at = address.map_or_else(String::new, |address| format!(" at {}", address.quic()));
                let order = if generation < engine.identity().generation { "earlier" } else { "later" };
                let text =
                    format!("two nodes with one key: another node{at} runs with this node's, and started {order}");
                self.diagnostics.report(DiagnosticKind::DuplicateKey, "", text, Instant::now());
                tracing::error!(
                    %generation,
                    "another node{at} runs with this node's key, and the mesh speaks with that one: was its identity copied?"
                );
            }
            Event::NameInUse { node, address } => {
                let at = address.quic();
                let text =
                    format!("two nodes with one name: the mesh speaks with the other one, {} at {at}", node.short());
                self.diagnostics.report(DiagnosticKind::DuplicateName, "", text, Instant::now());
                tracing::error!(%at, other = %node.short(), "another node has this node's name, and the mesh speaks with that one");
            }
            Event::KeyShared { node, name, member, other } => {
                let member = member.quic();
                let other = other.quic();
                let text =
                    format!("two nodes with one key: {name} runs at {member}, which is the member, and at {other}");
                self.diagnostics.report(DiagnosticKind::DuplicateKey, &node.to_string(), text, Instant::now());
                tracing::warn!(name, %member, %other, "two nodes run with the key of one member: was its identity copied?");
            }
            Event::KeysChanged { revision, in_use, accepted } => {
                tracing::info!(revision, in_use, ?accepted, "the group keys changed");
            }
            Event::PartitionSuspected { members } => {
                tracing::warn!(members, "most members do not answer: this node takes itself for cut off, and waits");
            }
            Event::IdentityRenewed { rejoin } => tracing::info!(rejoin, "taken for dead by others; identity renewed"),
            Event::GenerationRaised { from, to, remembered: false } => {
                tracing::info!(%from, %to, "this node takes a new generation");
            }
            Event::GenerationRaised { from, to, .. } => {
                let text = format!("the mesh remembers this node in generation {to}, it started in {from}");
                self.diagnostics.report(DiagnosticKind::GenerationTooLow, "", text, Instant::now());
                tracing::warn!(%from, %to, "the mesh remembers a higher generation of this node: is its clock wrong?");
            }
            other => self.on_member_event(other, engine),
        }
    }

    fn on_member_event(&self, event: Event, engine: &Engine) {
        match event {
            Event::MemberUp { node, name } => tracing::info!(node = %node.short(), name, "member up"),
            Event::MemberSuspect { node, name } => tracing::info!(node = %node.short(), name, "member suspect"),
            Event::MemberDown { node, name } => {
                // The name is free again.
                self.diagnostics.clear(DiagnosticKind::DuplicateName, &name);
                tracing::warn!(node = %node.short(), name, "member down");
            }
            Event::CertificateExpired { node, name } => {
                tracing::warn!(node = %node.short(), name, "the certificate of a member has ended: it counts as down until it is renewed");
            }
            Event::CertificateRefused { node, name, reason } => {
                tracing::warn!(node = %node.short(), name, reason, "the certificate of a member is refused: it counts as down");
            }
            Event::MemberLeft { node, name, reason } => {
                tracing::info!(node = %node.short(), name, reason, "member left");
            }
            Event::MemberFlapping { node, name } => {
                tracing::warn!(node = %node.short(), name, "member fails again and again: used only where no other can serve");
            }
            Event::MemberStable { node, name } => tracing::info!(node = %node.short(), name, "member steady again"),
            Event::MemberForgotten { node } => tracing::info!(node = %node.short(), "member forgotten"),
            Event::MemberOutdated { name, version } => {
                tracing::warn!(name, version, "a node is refused; upgrade it to {PREVIOUS_RELEASE} or later");
            }
            Event::MemberReplaced { node, name, by } => {
                self.diagnostics.clear(DiagnosticKind::DuplicateName, &name);
                tracing::info!(node = %node.short(), name, by = %by.short(), "member replaced by another node of its name");
            }
            Event::MemberRestarted { node, name, generation } => {
                self.diagnostics.clear(DiagnosticKind::DuplicateKey, &node.to_string());
                tracing::info!(node = %node.short(), name, %generation, "member restarted");
            }
            Event::HealthChanged { node, name, service, instance, healthy } => {
                let (instance, port) = Port::split(instance);
                let port = port.map(|port| port.number);
                tracing::info!(node = %node.short(), name, %service, instance, port, healthy, "health changed");
            }
            Event::OverloadChanged { node, name, overload } => {
                tracing::info!(node = %node.short(), name, overload, "overload changed");
            }
            Event::MemberForceLeft { node, name, by, pruned, reason } => {
                tracing::warn!(node = %node.short(), name, by = %by.short(), pruned, reason, "member dismissed");
            }
            Event::MemberAccused { node, by, accusers } => {
                tracing::debug!(node = %node.short(), by = %by.short(), accusers, "accused");
            }
            Event::DownReportRefuted { node, by } => {
                tracing::debug!(node = %node.short(), by = %by.short(), "said to be down, and is not");
            }
            other => self.on_refused_event(other, engine),
        }
    }

    fn on_refused_event(&self, event: Event, engine: &Engine) {
        let counters = &self.counters;
        match event {
            Event::RuleViolation { node, name, violation, count } => {
                let text = format!("{name} ({}) breaks the rules: {violation}", node.short());
                self.diagnostics.report(DiagnosticKind::ProtocolViolation, &node.to_string(), text, Instant::now());
                tracing::warn!(node = %node.short(), name, offence = %violation, count, "a member breaks the rules");
            }
            Event::Refused { peer, at, refusal } => {
                let at = at.map_or_else(String::new, |at| format!(" at {}", at.quic()));
                let text = format!("{refusal} (refused: {peer}{at})");
                counters.on_rejected("join", refusal.code(), &text);
                self.report_refusal(peer.node(), &refusal, text, engine);
            }
            // Not logged: honest peers cause these rejections while only some members have admitted them.
            Event::Rejected {
                reason: reason @ (Rejection::UnknownSender | Rejection::UnknownAuthor | Rejection::UnknownGeneration),
                ..
            } => counters.count_rejected("datagram", reason.as_str()),
            Event::Rejected { from, reason } => counters.on_rejected("datagram", reason.as_str(), &from),
            Event::RejectedRecord { owner, reason } => {
                counters.on_rejected("record", "rejected", &format_args!("{reason} (of {})", owner.short()));
            }
            Event::RejectedMessage { name, error } => {
                counters.on_rejected("chitchat", error.reason(), &format_args!("{error} (from {name})"));
            }
            Event::KeysRefused { from, error } => {
                let from = from.map_or_else(|| "the operator".to_owned(), |node| node.short().clone());
                counters.on_rejected("keys", error.code(), &format_args!("{error} (from {from})"));
            }
            other => tracing::debug!(?other, "event"),
        }
    }

    /// Records refused joins that an operator should know of.
    fn report_refusal(&self, peer: &str, refusal: &Refusal, text: String, engine: &Engine) {
        let kind = match refusal {
            Refusal::NameTaken { .. } => DiagnosticKind::DuplicateName,
            Refusal::KeyTaken { .. } => DiagnosticKind::DuplicateKey,
            Refusal::MemberLimit { .. } => DiagnosticKind::MemberLimit,
            // The node dialed itself through one of its seeds. `starling check` gets outdated nodes from the engine.
            Refusal::Ourselves | Refusal::Outdated { .. } => return,
            // `starling check` names members with expired certificates.
            Refusal::Credential(_)
                if engine.expired_certificates().iter().any(|(_, expired)| expired.node() == peer) =>
            {
                return;
            }
            _ => DiagnosticKind::JoinRefused,
        };
        self.diagnostics.report(kind, peer, text, Instant::now());
    }
}

/// Kind of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiagnosticKind {
    /// Two nodes have the same name.
    DuplicateName,
    /// Two nodes use the same key.
    DuplicateKey,
    /// The maximum number of members is reached.
    MemberLimit,
    /// The generation was lower than the mesh remembers: the clock was set back, or the data directory was lost.
    GenerationTooLow,
    /// A node was refused for another reason.
    JoinRefused,
    /// A member sends messages that no correct node sends.
    ProtocolViolation,
}

impl DiagnosticKind {
    /// Time after which the problem is over if it is not seen again.
    const fn ttl(self) -> Duration {
        match self {
            Self::DuplicateName | Self::DuplicateKey | Self::MemberLimit => REPEATED_TTL,
            Self::GenerationTooLow | Self::JoinRefused | Self::ProtocolViolation => TTL,
        }
    }
}

/// A problem that an operator should fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// Kind of the problem.
    pub kind: DiagnosticKind,
    /// Latest description.
    pub text: String,
    /// Number of times it was seen.
    pub count: u64,
    /// Time it was last seen.
    pub last: Instant,
}

/// Recent problems. Their number and lifetime are limited, so that peers cannot fill the memory.
#[derive(Debug, Default)]
struct Diagnostics {
    known: Mutex<BTreeMap<(DiagnosticKind, String), Diagnostic>>,
}

impl Diagnostics {
    /// Records a problem of `subject`.
    fn report(&self, kind: DiagnosticKind, subject: &str, text: String, now: Instant) {
        let mut known = self.known.lock();
        let key = (kind, subject.to_owned());
        let count = known.get(&key).map_or(0, |diagnostic| diagnostic.count) + 1;
        known.insert(key, Diagnostic { kind, text, count, last: now });
        if known.len() > MAX_DIAGNOSTICS
            && let Some(oldest) = known.iter().min_by_key(|(_, diagnostic)| diagnostic.last).map(|(key, _)| key.clone())
        {
            known.remove(&oldest);
        }
    }

    /// Removes a problem of `subject`.
    fn clear(&self, kind: DiagnosticKind, subject: &str) {
        self.known.lock().remove(&(kind, subject.to_owned()));
    }

    fn current(&self, now: Instant) -> Vec<Diagnostic> {
        let mut known = self.known.lock();
        known.retain(|_, diagnostic| now.saturating_duration_since(diagnostic.last) < diagnostic.kind.ttl());
        known.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_counted_by_subject_and_expire() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let diagnostics = Diagnostics::default();
        diagnostics.report(DiagnosticKind::DuplicateName, "b", "b is taken".to_owned(), start);
        diagnostics.report(DiagnosticKind::DuplicateName, "b", "b is taken again".to_owned(), after(5));
        diagnostics.report(DiagnosticKind::JoinRefused, "c", "refused".to_owned(), after(60));
        let current = diagnostics.current(after(60));
        assert_eq!(current.len(), 2);
        assert_eq!((current[0].text.as_str(), current[0].count), ("b is taken again", 2));
        assert_eq!(diagnostics.current(after(95)).len(), 1, "who is refused for its name asks again within a minute");
        assert_eq!(diagnostics.current(after(655)).len(), 1);
        diagnostics.clear(DiagnosticKind::JoinRefused, "c");
        assert_eq!(diagnostics.current(after(655)), []);
    }

    #[test]
    fn number_of_problems_is_limited() {
        let start = Instant::now();
        let diagnostics = Diagnostics::default();
        for n in 0..200 {
            diagnostics.report(
                DiagnosticKind::JoinRefused,
                &n.to_string(),
                String::new(),
                start + Duration::from_millis(n),
            );
        }
        assert_eq!(diagnostics.current(start).len(), MAX_DIAGNOSTICS);
    }
}
