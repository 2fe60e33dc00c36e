//! Finds the cause of a symptom. A fault counts only if it can lead to what the callers get.
//!
//! A symptom is what callers notice, and a fault is something wrong with an endpoint. `since` is the start of the symptom
//! in Unix seconds, and `health` describes the affected service.

use std::time::Duration;

use starling_proto::ErrorCode;

use super::Diagnosis;
use super::dependencies::{Harm, MAIN_CAUSE_PERCENT, SUFFICIENT_DELAY};
use super::endpoints::ServiceHealth;
use super::problem::{Cause, Evidence, Finding, Symptom};
use super::symptoms::{ONSET_SECONDS, main_error, tcp_delay};
use crate::mesh::Call;
use crate::node_history::MIN_SLOWDOWN;
use crate::text::hosts;
use crate::{Counts, EndpointId};

/// A lost endpoint may have overloaded the others if it was lost at most this many seconds before.
const OVERLOAD_DELAY: u64 = 120;
/// An endpoint without bad requests is fine if it would have had this many at the rate of the worst one.
const MIN_EXPECTED: f64 = 5.0;
/// Open requests of one program from which they may be a queue.
const MIN_QUEUE_LENGTH: u64 = 10;
const LIMIT_HINT: &str = "requests pile up, so add instances or set service.limit";
const UNKNOWN_CAUSE: &str = "the cause is unknown";

impl Diagnosis<'_> {
    pub(super) fn cause(&self, health: &ServiceHealth<'_>, symptom: Symptom, since: u64) -> Finding {
        let known = match symptom {
            Symptom::Failures => Some(self.cause_of_failures(health, since)),
            Symptom::NoEndpoint => health.worst_port.faults.first().map(|fault| self.cause_of_fault(health, fault)),
            Symptom::Timeouts | Symptom::Silence => Some(self.cause_of_timeouts(health, since)),
            Symptom::Slowness => self.cause_of_waiting(health, since).or_else(|| self.locate_slowness(health, since)),
            Symptom::SlowTcp => self.cause_of_slow_tcp(health, since),
        };
        let mut cause = known.unwrap_or_else(|| Finding::in_traces(Cause::Unknown, since, UNKNOWN_CAUSE, health.name));

        if matches!(cause.kind, Cause::ProgramSlow | Cause::ProgramHangs | Cause::Unknown)
            && self.needs_limit(health, since)
        {
            cause.text = format!("{}; {LIMIT_HINT}", cause.text);
        }
        cause
    }

    /// Whether a program without a concurrency limit queues requests until its callers give up. Unlike a hang, such a queue
    /// begins with slow responses.
    fn needs_limit(&self, health: &ServiceHealth<'_>, since: u64) -> bool {
        let mut programs = health.service.endpoints.keys().filter_map(|id| self.mesh.program(health.name, id));
        let has_queue = programs.any(|program| {
            let traffic = &program.traffic;
            let was_slow = traffic.slow.is_some_and(|run| run.last + ONSET_SECONDS >= since);
            let is_mostly_late = traffic.recent.cancelled > traffic.recent.requests / 2;
            program.instance.limit == 0 && traffic.open >= MIN_QUEUE_LENGTH && was_slow && is_mostly_late
        });

        has_queue && !self.has_unaffected_endpoint(health, |counts| counts.cancelled)
    }

    /// The trouble of a called service that explains `fault`, or else the fault itself. A program may hang, fail or be slow
    /// only because of a service that it calls.
    pub(super) fn cause_of_fault(&self, health: &ServiceHealth<'_>, fault: &Finding) -> Finding {
        if fault.kind.is_root() {
            return fault.clone();
        }

        let program = fault.program.as_ref().and_then(|(id, _)| self.mesh.program(health.name, id));
        let traffic = program.map_or(health.traffic, |program| &program.traffic);
        let harm = match fault.kind {
            Cause::ProgramErrors => Harm::of_failures(traffic, fault.at),
            Cause::ProgramHangs => Harm::of_hang(traffic, fault.at),
            _ => Harm::of_waiting(traffic, fault.at),
        };

        self.dependency(health, &harm).unwrap_or_else(|| self.with_doubt(health, fault.clone()))
    }

    fn cause_of_failures(&self, health: &ServiceHealth<'_>, since: u64) -> Finding {
        let Some(code) = main_error(&health.traffic.recent) else {
            return self.cause_of_program_errors(health, since);
        };

        let plain = |kind, text: &str| Finding::in_traces(kind, since, text, health.name);
        let fault = match code {
            ErrorCode::Deadline | ErrorCode::TryTimeout => return self.cause_of_timeouts(health, since),
            ErrorCode::Fault => {
                let injected = self.injected_abort(health.name, since);
                return injected.unwrap_or_else(|| plain(Cause::InjectedFault, "a fault was injected"));
            }
            ErrorCode::NoBackend => return plain(Cause::Mesh, "a rule of its route has no usable backend"),
            _ if is_unserved(code)
                && !self.has_instance_left(health.name)
                && let Some(exit) = self.exit_at_onset(health, since) =>
            {
                return exit;
            }
            ErrorCode::NoEndpoint | ErrorCode::NoSuchService
                if recent_loss(health, since).is_none()
                    && let Some(route) = self.route_to_nowhere(health.name, since) =>
            {
                return route;
            }
            ErrorCode::NoSuchService if health.service.endpoints.is_empty() => {
                return plain(Cause::Mesh, "no host offers it");
            }
            ErrorCode::Overloaded => {
                let at_limit = plain(Cause::Overload, "its endpoints are at their limits");
                let fault = recent_loss(health, since).or_else(|| health.fault(Cause::Overload));
                return self.cause_of_fault(health, fault.unwrap_or(&at_limit));
            }
            ErrorCode::UpstreamReset | ErrorCode::UpstreamProtocol => {
                recent_loss(health, since).or_else(|| health.fault(Cause::ProgramErrors))
            }
            _ => health.faults.first(),
        };

        if let Some(fault) = fault {
            return self.cause_of_fault(health, fault);
        }
        if is_unserved(code)
            && let Some(cause) =
                self.instance_in_transition(health, since).or_else(|| self.exit_at_onset(health, since))
        {
            return cause;
        }
        plain(Cause::Mesh, &format!("callers get the error {code}; {UNKNOWN_CAUSE}"))
    }

    /// Explains 5xx responses by a called service or by the program. If the called service explains less than half, both
    /// are named.
    fn cause_of_program_errors(&self, health: &ServiceHealth<'_>, since: u64) -> Finding {
        let Some(called) = self.dependency(health, &Harm::of_failures(health.traffic, since)) else {
            return self.program_errors(health, since);
        };

        let explains = called.dependency.as_ref().and_then(|dependency| dependency.explains);
        if explains.is_none_or(|part| part >= MAIN_CAUSE_PERCENT) {
            return called;
        }

        let own = self.program_errors(health, since);
        Finding { text: format!("{}; {}", own.text, called.text), ..own }
    }

    fn program_errors(&self, health: &ServiceHealth<'_>, since: u64) -> Finding {
        // Whether a 404 or a 429 is the fault of the server, of the client, or of neither, only the programs know.
        let failures = health.traffic.recent.failures();
        let is_rejected = |call: &Call| {
            (failures.div_ceil(2)..=failures.saturating_mul(4)).contains(&call.traffic.recent.client_errors)
        };
        if let Some((pair, _)) = self.calls_of(health).find(|(_, call)| is_rejected(call))
            && !self.has_unaffected_endpoint(health, Counts::program_failures)
        {
            let text =
                format!("about as many of its calls to {} get a client error; {UNKNOWN_CAUSE}", pair.destination);
            return Finding::new(Cause::Unknown, since, text, Evidence::Service(pair.destination.clone()));
        }

        let failing = self.endpoints_with(health, Counts::program_failures);
        let text = format!("{} responds with errors", self.server(health.name, &hosts(failing.iter())));
        let evidence = Evidence::Logs { service: health.name.to_owned(), node: None };
        self.with_doubt(health, Finding::new(Cause::ProgramErrors, since, text, evidence))
    }

    fn cause_of_timeouts(&self, health: &ServiceHealth<'_>, since: u64) -> Finding {
        self.cause_of_waiting(health, since).unwrap_or_else(|| {
            let late = self.endpoints_with(health, |counts| counts.cancelled);
            if !late.is_empty() && self.has_unaffected_endpoint(health, |counts| counts.cancelled) {
                let text = format!("{} responds too late", self.server(health.name, &hosts(late.iter())));
                return Finding::in_traces(Cause::ProgramSlow, since, text, health.name);
            }

            Finding::in_traces(
                Cause::Unknown,
                since,
                format!("its responses come too late; {UNKNOWN_CAUSE}"),
                health.name,
            )
        })
    }

    /// Finds the reason why callers wait. The causes with the most direct evidence are tried first.
    fn cause_of_waiting(&self, health: &ServiceHealth<'_>, since: u64) -> Option<Finding> {
        let explain = |fault: Option<&Finding>| Some(self.cause_of_fault(health, fault?));

        self.dependency(health, &Harm::of_waiting(health.traffic, since))
            .or_else(|| explain(health.fault(Cause::ProgramHangs)))
            .or_else(
                || if self.slow_programs(health).is_empty() { self.injected_wait(health.name, since) } else { None },
            )
            .or_else(|| explain(recent_loss(health, since)))
            .or_else(|| explain(health.fault(Cause::Overload)))
            .or_else(|| explain(health.fault(Cause::ProgramSlow)))
    }

    /// Decides whether time is lost in the programs or between the hosts. `None` if the reports do not allow a comparison.
    fn locate_slowness(&self, health: &ServiceHealth<'_>, since: u64) -> Option<Finding> {
        let slow = self.slow_programs(health);
        if !slow.is_empty() {
            return Some(self.with_doubt(health, self.slow_program(health, &hosts(slow.iter()), since)));
        }

        let mut up = health.service.endpoints.keys().filter(|id| !self.outages.contains_key(&*id.node));
        let is_comparable = health.traffic.recent.slow > 0 && up.all(|id| self.mesh.program(health.name, id).is_some());
        is_comparable.then(|| between_hosts(health, since))
    }

    /// The endpoints with slow responses. Empty unless these make up at least half of the requests that callers saw as
    /// slow.
    fn slow_programs<'h>(&self, health: &ServiceHealth<'h>) -> Vec<&'h EndpointId> {
        // A new instance has no usual latency, so that of the callers applies.
        let limit = (2 * Duration::from_micros(health.traffic.usual_p95)).max(MIN_SLOWDOWN);
        let late = |counts: &Counts| counts.latencies().slower_than(limit).saturating_sub(counts.cancelled);

        let slow = self.endpoints_with(health, late);
        let programs = slow.iter().filter_map(|id| self.mesh.program(health.name, id));
        let count = programs.fold(0u64, |sum, program| sum.saturating_add(late(&program.traffic.recent)));

        let recent = &health.traffic.recent;
        if count.saturating_mul(2) >= recent.slow.saturating_add(recent.timed_out) { slow } else { Vec::new() }
    }

    fn cause_of_slow_tcp(&self, health: &ServiceHealth<'_>, since: u64) -> Option<Finding> {
        let delay = |traffic| tcp_delay(traffic, since, self.mesh.now).map_or_default(|delay| delay.total);
        let received = |node: &str| self.mesh.nodes.get(node)?.tcp.get(health.name);

        // A host counts if it has a fair part in what the callers have lost.
        let nodes = health.nodes();
        let fair_part = delay(health.traffic) / u32::try_from(4 * nodes.len().max(1)).ok()?;
        let slow = hosts(nodes.iter().filter(|node| received(node).is_some_and(|traffic| delay(traffic) > fair_part)));

        if slow.is_empty() {
            let cause = recent_loss(health, since).cloned().or_else(|| self.injected_wait(health.name, since));
            return cause
                .or_else(|| nodes.iter().all(|node| received(node).is_some()).then(|| between_hosts(health, since)));
        }

        // A connection pooler is as slow as the database behind it.
        let dependency = self.dependency(health, &Harm::of_tcp_delay(delay(health.traffic), since));
        Some(dependency.unwrap_or_else(|| self.slow_program(health, &slow, since)))
    }

    fn slow_program(&self, health: &ServiceHealth<'_>, hosts: &str, since: u64) -> Finding {
        let text = format!("{} responds slowly", self.server(health.name, hosts));
        Finding::new(Cause::ProgramSlow, since, text, Evidence::Logs { service: health.name.to_owned(), node: None })
    }

    /// Appends "the cause is unknown" if the cause may lie in an outgoing call that the agents cannot judge, and no
    /// endpoint is unaffected.
    fn with_doubt(&self, health: &ServiceHealth<'_>, mut finding: Finding) -> Finding {
        let mut calls = self.calls_of(health).map(|(_, call)| call);
        let is_in_doubt = match finding.kind {
            // The errors of a database are only bytes to the mesh.
            Cause::ProgramErrors => calls.any(|call| call.is_tcp() && !call.traffic.window.is_empty()),
            Cause::ProgramSlow | Cause::ProgramHangs => calls.any(|call| {
                let traffic = &call.traffic;
                let is_new =
                    traffic.tcp.is_none() && traffic.usual_p95 == 0 && (traffic.open > 0 || !traffic.recent.is_empty());
                is_new
                    || tcp_delay(traffic, finding.at, self.mesh.now)
                        .is_some_and(|delay| delay.total >= SUFFICIENT_DELAY)
            }),
            _ => false,
        };

        if is_in_doubt
            && !self.has_unaffected_endpoint(health, |counts| counts.failed.max(counts.slow).max(counts.cancelled))
        {
            finding.text = format!("{}; {UNKNOWN_CAUSE}", finding.text);
        }
        finding
    }

    /// The endpoints for which `count` of the recent traffic is above zero.
    fn endpoints_with<'h>(&self, health: &ServiceHealth<'h>, count: impl Fn(&Counts) -> u64) -> Vec<&'h EndpointId> {
        let has_any = |id: &&EndpointId| {
            self.mesh.program(health.name, id).is_some_and(|program| count(&program.traffic.recent) > 0)
        };
        health.service.endpoints.keys().filter(has_any).collect()
    }

    /// Whether `count` is zero for an endpoint that has served too many requests for that to be chance.
    fn has_unaffected_endpoint(&self, health: &ServiceHealth<'_>, count: fn(&Counts) -> u64) -> bool {
        let programs = health.service.endpoints.keys().filter_map(|id| self.mesh.program(health.name, id));
        let counts = programs.filter(|program| program.hangs_since.is_none()).map(|program| &program.traffic.recent);

        let worst_share = counts.clone().map(|counts| counts.share(count(counts))).fold(0.0, f64::max);
        counts.into_iter().any(|counts| count(counts) == 0 && counts.requests as f64 * worst_share >= MIN_EXPECTED)
    }
}

/// Whether the error means that no program was there to take the call.
const fn is_unserved(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NoEndpoint | ErrorCode::NoSuchService | ErrorCode::UpstreamConnect | ErrorCode::NotServedHere
    )
}

/// A fault that took an endpoint out of service, at most `OVERLOAD_DELAY` seconds before `since` or later.
fn recent_loss<'h>(health: &'h ServiceHealth<'_>, since: u64) -> Option<&'h Finding> {
    health.faults.iter().find(|fault| fault.kind.is_loss() && fault.at + OVERLOAD_DELAY >= since)
}

fn between_hosts(health: &ServiceHealth<'_>, since: u64) -> Finding {
    let text = "the time passes between the hosts or in retries, not in its program";
    Finding::in_traces(Cause::Mesh, since, text, health.name)
}
