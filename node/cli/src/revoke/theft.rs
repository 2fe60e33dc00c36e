//! `starling revoke --since`: everything that a theft requires, in the right order.
//!
//! 1. Revoke the host and the keys that it has admitted, and remove its authority.
//! 2. Let the other hosts renew the certificates that it has issued since the theft, and then end those certificates.
//! 3. Look for further keys: until an enroller had the removal, it still renewed the thief's certificates.
//! 4. Replace the group key. That comes last, because a member gives it to every host that it accepts.
//!
//! If the host may have had the CA directory, the command fails until the owner has recovered that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use starling_admin::MemberReport;
use starling_documents::{Document, Store};
use starling_proto::{Finding, NodeId, node_list};
use tokio::time::Instant;

use super::report::Report;
use super::steps::{self, Keys, Request, TheftArguments};
use super::verdict::Verdict;
use crate::agent_trust::Targets;
use crate::args::Global;
use crate::documents::sign::{Published, Signing};
use crate::failure::{Exit, Failure};
use crate::key_origins::History;
use crate::keyring;
use crate::output::{self, print_result, sanitize};

/// Maximum number of publications after the first.
const MAX_FURTHER_ROUNDS: usize = 20;
/// How far `--since` may be ahead of this machine's clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);
/// Time for running hosts to renew elsewhere. They try within 5 s, and again 10 s after a failure.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(45);
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

struct Response<'r> {
    global: &'r Global,
    request: &'r Request,
    since: Timestamp,
    options: &'r TheftArguments,
}

/// One look at the mesh.
struct Situation {
    verdict: Verdict,
    histories: Vec<History>,
    /// All documents, including those that the command has signed since.
    store: Store,
    /// The CA directory, if its key signs.
    dir: Option<PathBuf>,
}

pub(super) async fn respond(
    global: &Global,
    request: &Request,
    since: Timestamp,
    options: &TheftArguments,
) -> Result<(), Failure> {
    if since > Timestamp::now() + MAX_CLOCK_SKEW {
        return Err(Failure::new(Exit::Usage, format!("--since {since} is in the future"), "check its time zone"));
    }

    let response = Response { global, request, since, options };
    let token_uses = request.token_uses(global).await;
    let (signing, mut situation) = response.look().await?;
    response.check_agent(&situation).await?;

    let node = &request.node;
    let later: Keys =
        situation.verdict.later.iter().map(|certificate| (certificate.id, certificate.name.clone())).collect();
    if options.dry_run {
        let mut report = Report::new(node, since, &situation.verdict, &token_uses, &situation.store);
        report.add(
            "later",
            &later,
            &format!("it has a certificate from {node}, and stays if it renews elsewhere in time"),
        );
        report.rows[0].0 = "to revoke";
        return print_result(global.output, node, &report.value, &report.rows);
    }

    // Nodes refuse a certificate from the very second of its enroller's revocation.
    if situation.verdict.spared().next().is_some() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let revocations = response.sign(&signing, &situation.verdict)?;
    let published = response.publish(signing, &revocations, &mut situation, true).await?;
    let is_in_effect = matches!(published, Published::InEffect);
    let mut problems = Vec::new();
    if is_in_effect && situation.verdict.is_of_enroller() && request.uses_agent() {
        situation = Box::pin(response.finish_removal(situation, &mut problems)).await?;
    }

    let mut report = Report::new(node, since, &situation.verdict, &token_uses, &situation.store);
    report.problems = problems;
    add_later_hosts(&mut report, later, &situation);
    if is_in_effect {
        report.add_unconfirmed(global, &situation.store).await?;
    }

    let rotation = response.replace_group_key(&published, &situation).await;
    report.value["rotated"] = json!(rotation.is_ok());
    if rotation.is_ok() {
        report.rows.push(("group key", "replaced".to_owned()));
    }
    published.report(global, node, "revoked", report.value, report.rows)?;

    rotation?;
    if report.needs_recovery {
        report.problems.push(format!(
            "{node} is the mesh's first host, where `starling init` leaves the CA directory, so the thief may still control the mesh"
        ));
        let hint = "run the commands in the rows `recovery`, and repeat this one with the new directory; if the host had no CA \
                    directory at that time, add --without-ca";
        return Err(Failure::new(Exit::Failed, report.problems.join("; "), hint));
    }
    if report.problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Failed, report.problems.join("; "), "repeat this command once that is resolved"))
}

impl Response<'_> {
    async fn look(&self) -> Result<(Signing, Situation), Failure> {
        let (signing, seen) = self.request.open(self.global).await?;
        let verdict = Verdict::new(self.request, self.since, self.options, &seen.histories, &signing.store)?;
        let situation =
            Situation { verdict, histories: seen.histories, store: signing.store.clone(), dir: signing.dir.clone() };
        Ok((signing, situation))
    }

    async fn check_agent(&self, Situation { verdict, store, .. }: &Situation) -> Result<(), Failure> {
        let targets = Targets {
            distrusted: verdict.revoked().into_keys().collect(),
            others: verdict.later.iter().map(|certificate| certificate.id).collect(),
        };
        self.request.check_agent(self.global, &targets, store).await?;
        if self.request.force { Ok(()) } else { verdict.check_memory() }
    }

    /// Signs and lists the revocations that the mesh lacks.
    fn sign(&self, signing: &Signing, verdict: &Verdict) -> Result<Vec<Document>, Failure> {
        let revoked = signing.present.revocations();
        let keys = verdict.revoked();
        for (id, name) in keys.iter().filter(|(id, _)| !revoked.has_key(**id)) {
            eprintln!("revoking {} ({id})", sanitize(name));
        }

        let Request { node, reason, .. } = self.request;
        let default = format!("{node} was stolen at {}", self.since);
        steps::sign(signing, &keys, if reason.is_empty() { &default } else { reason })
    }

    /// Also removes the stolen authorities, or narrows their earlier removal. `spares`: see [`Verdict::spared`].
    async fn publish(
        &self,
        signing: Signing,
        revocations: &[Document],
        Situation { verdict, store, .. }: &mut Situation,
        spares: bool,
    ) -> Result<Published, Failure> {
        let mut authorities = steps::active_authorities(store, &verdict.revoked());
        authorities.extend(verdict.authorities.iter().filter(|authority| authority.removed.is_some()).cloned());
        let mut kept = if spares { verdict.spared().collect() } else { Vec::new() };
        kept.extend(&verdict.trusted);

        let (published, after) = self.request.publish(self.global, signing, revocations, &authorities, &kept).await?;
        *store = after;
        Ok(published)
    }

    /// Steps 2 and 3. Returns the last look at the mesh.
    async fn finish_removal(&self, first: Situation, problems: &mut Vec<String>) -> Result<Situation, Failure> {
        let has_enroller = !first.verdict.other_enrollers(&first.store).is_empty();
        let mut has_spared = first.dir.is_some() && first.verdict.spared().next().is_some();
        if has_spared && has_enroller {
            self.wait_for_renewals(&first.verdict).await?;
        }

        let agent =
            self.global.client().members().await?.into_iter().find(|member| member.this).map(|member| member.id);
        let mut rounds = 0;
        loop {
            let (signing, mut situation) = self.look().await?;
            let verdict = &situation.verdict;
            let revocations = self.sign(&signing, verdict)?;
            // Without an enroller, the hosts could not even join again. Without this agent, the group key would reach nobody.
            let spares = !has_enroller || verdict.later.iter().any(|certificate| Some(certificate.id) == agent);

            let is_done = revocations.is_empty() && (spares || !has_spared);
            if is_done || rounds == MAX_FURTHER_ROUNDS {
                if !is_done || verdict.has_excess {
                    problems.push("further keys from the stolen enroller are not revoked yet".to_owned());
                }
                problems.extend(check_enrollers(&situation, agent));
                return Ok(situation);
            }

            self.publish(signing, &revocations, &mut situation, spares).await?;
            has_spared &= spares;
            rounds += 1;
        }
    }

    async fn wait_for_renewals(&self, verdict: &Verdict) -> Result<(), Failure> {
        eprintln!("waiting for {} to renew elsewhere", sanitize(&node_list(verdict.spared().map(|later| &later.name))));
        let spared: BTreeSet<&str> = verdict.spared().map(|certificate| &*certificate.sha256).collect();
        let may_still_renew = |member: &MemberReport| {
            member.state.is_up() && member.certificate.as_ref().is_some_and(|current| spared.contains(&*current.sha256))
        };

        let deadline = Instant::now() + RENEWAL_TIMEOUT;
        while Instant::now() < deadline && self.global.client().members().await?.iter().any(may_still_renew) {
            tokio::time::sleep(RENEWAL_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails with the remaining commands if this one cannot do it.
    async fn replace_group_key(&self, published: &Published, situation: &Situation) -> Result<(), Failure> {
        let without_ca = if self.options.without_ca { " --without-ca" } else { "" };
        let command = format!("starling revoke {} --since {} --dir CA{without_ca}", self.request.node, self.since);
        if let Published::File(file) = published {
            let hint =
                format!("on a trusted host:    starling apply -f {}\nthen, with an agent:  {command}", file.display());
            return Err(Failure::new(Exit::Failed, "nothing is in effect yet", hint));
        }

        let Some(dir) = &situation.dir else {
            let removal = if situation.verdict.is_of_enroller() { "remove the enroller and " } else { "" };
            let message = format!("only the owner can {removal}replace the group key");
            return Err(Failure::new(Exit::Failed, message, format!("the owner runs: {command}")));
        };

        keyring::replace_key(self.global, dir).await.map_err(|failure| {
            let message =
                format!("the revocations are in effect, but the group key is not replaced: {}", failure.message());
            Failure::new(failure.exit(), message, "repeat this command")
        })
    }
}

/// Another enroller may have renewed a key that no other host has seen. Returns a problem if one was not read.
fn check_enrollers(Situation { verdict, histories, store, .. }: &Situation, agent: Option<NodeId>) -> Option<String> {
    let mut unread = Vec::new();
    for authority in verdict.other_enrollers(store) {
        let Some(history) = histories.iter().find(|history| history.host.or(agent) == authority.node()) else {
            unread.push(&authority.name);
            continue;
        };

        // Stored data of 0.4.0 and earlier has neither authorities nor renewals.
        if history.certificates.iter().all(|certificate| certificate.authority.is_none()) {
            let message = format!("the certificate history of the enroller {} has no renewals", authority.name);
            let hint = "a key that has only renewed there appears when it connects; repeat this command then";
            output::report(&Finding::warning(message).with_hint(hint));
        }
    }

    let remedy = "start them, or remove them with `starling ca remove`";
    (!unread.is_empty()).then(|| {
        format!("the enrollers {} did not respond, and may have renewed further keys ({remedy})", node_list(unread))
    })
}

/// Lists what has become of the hosts with a later certificate. `at_first` has those of the first look.
fn add_later_hosts(report: &mut Report, mut at_first: Keys, Situation { verdict, store, dir, .. }: &Situation) {
    let (mut valid, mut refused) = verdict.later_hosts(store);
    if dir.is_none() {
        // Without a removal, all of them stay valid.
        valid.append(&mut refused);
    }
    let revoked = verdict.revoked();
    at_first.retain(|id, _| ![&valid, &refused, &revoked].iter().any(|keys| keys.contains_key(id)));

    report.add("renewed", &at_first, "it had a later certificate from the stolen enroller, and has replaced it");
    report.add("later", &valid, "it still uses a later certificate from the stolen enroller");
    let ended =
        "its later certificate from the stolen enroller has ended; it must join again unless it renews by itself";
    report.add("refused", &refused, ended);
    if !valid.is_empty() {
        report.problems.push(format!("{} could not renew at another enroller", node_list(valid.values())));
    }

    if verdict.is_of_enroller() && verdict.other_enrollers(store).is_empty() {
        let command = "starling --admin ssh://HOST ca enroller --service '*/*' --dir CA";
        report.rows.push(("next", format!("no enroller is left to renew certificates: `{command}`")));
    }
}
