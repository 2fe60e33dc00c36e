//! Prints the effect of a change of routes, and refuses surprises.
//!
//! A surprise is a difference between what a route says and what its requests would get, such as a weight for a version that
//! has no instance.

use starling_apply::{RouteChange, Surprise};
use starling_proto::{Finding, joined};
use starling_routes::SPLIT_BY;

use crate::failure::{Exit, Failure};
use crate::output::{self, sanitize};

/// Fails with the first surprise, or with `force` warns of all.
pub(crate) fn refuse(surprises: &[Surprise<'_>], force: bool) -> Result<(), Failure> {
    for Surprise { route, finding } in surprises {
        let message = sanitize(&format!("{route}: {finding}"));
        if !force {
            return Err(Failure::new(Exit::Denied, message, sanitize(&finding.hint) + "; --force applies it"));
        }
        output::report(&Finding::warning(message));
    }
    Ok(())
}

/// Prints to stderr where the requests for the services of the changed routes go.
pub(crate) fn print(change: &RouteChange) {
    let by_host = change.effect_by_host();
    for (host, lines) in &by_host {
        for line in lines {
            eprintln!("effect on {}: {}", sanitize(host), sanitize(line));
        }
    }

    let heading = if by_host.is_empty() { "effect" } else { "effect on other hosts" };
    for line in change.common_effect() {
        eprintln!("{heading}: {}", sanitize(&line));
    }

    if change.leaves_unmatched() {
        let message = "requests that match no rule get 404 no-route";
        output::report(&Finding::warning(message).with_hint("add a rule without matches"));
    }

    for route in change.routes() {
        if change.loses_stickiness(route) {
            let message = format!("{} loses {SPLIT_BY}, so users change the version with each request", route.name);
            output::report(&Finding::warning(message));
        }

        let others = joined(change.same_affinity(route));
        if !others.is_empty() {
            let message = format!("a call chain keeps the version that {others} chose, if that has a weight here");
            output::report(&Finding::note(message));
        }
    }
}
