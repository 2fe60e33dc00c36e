//! `starling token`: creates, lists and revokes join tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;
use starling_admin::{ClientError, MemberReport, MemberState, TokenReport};
use starling_apply::store_of;
use starling_config as config;
use starling_documents::{MeshSpec, REVOCATION_KIND, Revocation, Store};
use starling_identity::{JoinToken, TokenRequest};
use starling_proto::{Finding, NodeId, POD_SUFFIX, Seed, ServicePattern, clock};

use crate::args::{Global, duration};
use crate::documents::sign::{OutArguments, SignerArguments};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, print_result, time_and_remaining, wide_column, write_stdout};

/// Number of members that a token names if no seed is given. It is higher with more enrollers.
const DEFAULT_SEEDS: RangeInclusive<usize> = 3..=8;
/// Certificates have whole seconds, and any member is forgotten after a day.
const EPHEMERAL_TIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);

#[derive(Debug, Subcommand)]
pub(super) enum TokenVerb {
    /// Create a token with which a host joins; prints only the token
    Create(CreateArguments),
    /// List used tokens and the nodes that joined with them
    List,
    /// Revoke a token; nodes that joined with it stay
    Revoke {
        /// The token, or its id
        token: String,
        #[command(flatten)]
        signer: SignerArguments,
        #[command(flatten)]
        out: OutArguments,
    },
}

#[derive(Debug, Args)]
pub(super) struct CreateArguments {
    #[command(flatten)]
    signer: SignerArguments,
    /// Name of the node; '*' matches any part, for hosts that are created automatically
    #[arg(long)]
    name: String,
    /// Service that the node may run; repeatable
    #[arg(long = "service", value_name = "SERVICE", value_parser = super::ca::service)]
    services: Vec<ServicePattern>,
    /// Time until the token expires
    #[arg(long, value_parser = duration, default_value = "10m")]
    ttl: Duration,
    /// Number of nodes that may join with it
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    uses: u32,
    /// Node to join through, such as 10.0.0.1:7947; repeatable [default: the enrollers and some members that the agent knows]
    #[arg(long = "seed", value_name = "ADDR", value_parser = config::parse_seed)]
    seeds: Vec<Seed>,
    /// For hosts that come and go: the mesh forgets each after it has been gone for this time, and expects its name to be reused
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "5m", value_parser = ephemeral_time)]
    ephemeral: Option<Duration>,
}

fn ephemeral_time(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if EPHEMERAL_TIMES.contains(&time) { Ok(time) } else { Err("it must be between 1s and 24h".to_owned()) }
}

pub(super) async fn token(global: &Global, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create(arguments) => create(global, arguments).await,
        TokenVerb::List => list(global).await,
        TokenVerb::Revoke { token, signer, out } => revoke(global, &token, &signer, &out).await,
    }
}

async fn create(global: &Global, arguments: CreateArguments) -> Result<(), Failure> {
    let CreateArguments { signer, name, services, ttl, uses, seeds, ephemeral } = arguments;
    let signing = signer.open(global).await?;
    let mesh = signing.store.mesh().map(|mesh| &mesh.spec);
    if mesh.is_none_or(|mesh| mesh.enrollers().next().is_none()) {
        let message = "this mesh has no enroller, so no host can join with this token yet";
        let hint = "`starling ca enroller` makes a node that lets others join";
        output::report(&Finding::warning(message).with_hint(hint));
    }
    if !mesh.is_some_and(|mesh| mesh.may_sign_tokens(signing.signer.public_key())) {
        let hint = "use the directory of the authority, or the key of an administrator with the role operator";
        return Err(Failure::new(Exit::Denied, "this key may not sign join tokens", hint));
    }

    let mut seeds: Vec<String> = seeds.iter().map(ToString::to_string).collect();
    if seeds.is_empty() {
        let members = global.client().members().await.map_err(|error| match error {
            ClientError::Tunnel(error) => error.into(),
            _ => Failure::new(
                Exit::Failed,
                "no seed is given, and no agent runs here",
                "name a node with --seed 10.0.0.1:7947",
            ),
        })?;

        let enrollers = mesh.into_iter().flat_map(MeshSpec::enrollers).map(|(_, entry)| entry.gossip_key.id());
        seeds = default_seeds(members, &enrollers.collect());
    }

    let expires = clock::now_secs() + ttl.as_secs();
    let request = TokenRequest { name, services, uses, expires, seeds, forget_after: ephemeral };
    let token = JoinToken::create(request, &signing.store, &*signing.signer).map_err(Failure::failed)?;

    let text = token.to_text();
    match global.output {
        // Only the token goes to stdout, so that it can be piped.
        Format::Table | Format::Wide | Format::Name => Ok(write_stdout(&format!("{}\n", *text))?),
        Format::Json | Format::Yaml => {
            let id = token.grant().id();
            let expires = Timestamp::from_second(expires.cast_signed()).ok();
            print_result(global.output, "", &json!({ "token": *text, "id": id, "expires": expires }), &[])
        }
    }
}

/// Enrollers come first, even if they are down now, because other hosts may be replaced before the token expires.
fn default_seeds(mut members: Vec<MemberReport>, enrollers: &BTreeSet<NodeId>) -> Vec<String> {
    // The addresses of pods change, and a host outside the cluster may not reach them.
    let is_pod = |member: &MemberReport| member.name.ends_with(POD_SUFFIX);
    let is_lasting = |member: &MemberReport| enrollers.contains(&member.id) && !is_pod(member);

    let is_ephemeral =
        |member: &MemberReport| member.certificate.as_ref().is_some_and(|own| own.ephemeral_seconds.is_some());
    members.retain(|member| member.state == MemberState::Alive || is_lasting(member));
    members.sort_by_key(|member| {
        (!is_lasting(member), is_pod(member) || is_ephemeral(member), member.state != MemberState::Alive)
    });

    let lasting = members.iter().filter(|member| is_lasting(member)).count();

    // All enrollers outside pods and one more member, within the limits of `DEFAULT_SEEDS`.
    let count = (lasting + 1).clamp(*DEFAULT_SEEDS.start(), *DEFAULT_SEEDS.end());
    members.iter().take(count).map(|member| member.address.to_string()).collect()
}

async fn revoke(global: &Global, token: &str, signer: &SignerArguments, out: &OutArguments) -> Result<(), Failure> {
    let (id, node, expires) = match token.parse::<JoinToken>() {
        Ok(token) => (token.grant().id(), token.grant().name.clone(), token.grant().expires),
        // An id does not show the expiry. Tokens usually last days, so a year is enough.
        Err(error) => {
            let id: NodeId =
                token.parse().map_err(|_| Failure::new(Exit::Failed, error.to_string(), "give the token or its id"))?;
            (id, "token".to_owned(), clock::now_secs() + 365 * 86_400)
        }
    };

    let signing = signer.open(global).await?;
    let revocation =
        Revocation { node: format!("token:{node}"), reason: "join token".to_owned(), expires: expires + 86_400 };
    let body = serde_json::to_vec(&revocation).map_err(anyhow::Error::from)?;
    let signed = signing.sign(Revocation::name(id), Some(body))?;

    let published = signing.publish(global, out, &[signed]).await?;
    let rows = vec![("revoked", format!("join token {id}"))];
    published.report(global, &id.to_string(), "revoked", json!({ "revoked": id }), rows)
}

/// A use of a token, and whether the token still admits hosts.
#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    report: TokenReport,
    state: &'static str,
}

async fn list(global: &Global) -> Result<(), Failure> {
    let uses = global.client().tokens().await?;
    let store = store_of(&global.client().signed_documents().await?)?;
    let revoked = revoked_tokens(&uses, &store);

    let with_state = |report: TokenReport| {
        let state = if report.expires <= Timestamp::now() {
            "expired"
        } else if revoked.contains(&report.token) {
            "revoked"
        } else {
            "valid"
        };
        Listed { report, state }
    };
    LISTING.print(global.output, &uses.into_iter().map(with_state).collect::<Vec<_>>())
}

/// The tokens that have ended with their own revocation, with that of a host that used them or of its name, or with the
/// rights of their signer.
fn revoked_tokens(uses: &[TokenReport], store: &Store) -> BTreeSet<NodeId> {
    let keys = store.revocations();
    let mut names: BTreeMap<String, i64> = BTreeMap::new();
    for found in store.effective_of(REVOCATION_KIND) {
        if let Ok(Some(revocation)) = Revocation::read(found.document) {
            let latest = names.entry(revocation.node).or_default();
            *latest = found.document.signed_at().max(*latest);
        }
    }

    let has_ended = |report: &&TokenReport| {
        let is_name_revoked =
            report.joined.zip(names.get(&report.node)).is_some_and(|(joined, at)| *at > joined.as_second());
        let signer = report.signer.parse().ok();
        let is_signer_removed =
            signer.zip(store.mesh()).is_some_and(|(signer, mesh)| !mesh.spec.may_sign_tokens(signer));
        keys.has_key(report.token) || keys.has_key(report.id) || is_name_revoked || is_signer_removed
    };
    uses.iter().filter(has_ended).map(|report| report.token).collect()
}

const LISTING: Listing<Listed> = Listing {
    columns: &[
        column("TOKEN", |listed| listed.report.token.to_string()),
        column("NODE", |listed| listed.report.node.clone()),
        wide_column("ID", |listed| listed.report.id.to_string()),
        column("EXPIRES", |listed| time_and_remaining(listed.report.expires)),
        column("STATE", |listed| listed.state.to_owned()),
        wide_column("SIGNER", |listed| listed.report.signer.clone()),
    ],
    name: |listed| listed.report.token.to_string(),
    empty: "no token was used; the mesh learns of a token only when a host joins with it",
};
