//! `starling token`: creates, lists and revokes join tokens.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use starling_admin::{ClientError, MemberReport, MemberState, TokenReport};
use starling_config as config;
use starling_documents::{MeshSpec, Revocation};
use starling_identity::{JoinToken, TokenRequest};
use starling_proto::{Finding, NodeId, POD_SUFFIX, Seed, ServicePattern, clock};

use crate::args::{Global, duration};
use crate::documents::sign::{OutArguments, SignerArguments};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, print_result, time_and_remaining, wide_column, write_stdout};

/// Number of members that a token names if no seed is given. It is higher with more enrollers.
const DEFAULT_SEEDS: RangeInclusive<usize> = 3..=8;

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
}

pub(super) async fn token(global: &Global, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create(arguments) => create(global, arguments).await,
        TokenVerb::List => LISTING.print(global.output, &global.client().tokens().await?),
        TokenVerb::Revoke { token, signer, out } => revoke(global, &token, &signer, &out).await,
    }
}

async fn create(global: &Global, arguments: CreateArguments) -> Result<(), Failure> {
    let CreateArguments { signer, name, services, ttl, uses, seeds } = arguments;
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
    let request = TokenRequest { name, services, uses, expires, seeds };
    let token = JoinToken::create(request, &signing.store, &*signing.signer).map_err(Failure::failed)?;

    let text = token.to_text();
    match global.output {
        // Only the token goes to stdout, so that it can be piped.
        Format::Table | Format::Wide | Format::Name => Ok(write_stdout(&format!("{}\n", *text))?),
        Format::Json | Format::Yaml => {
            let id = token.grant().id();
            let expires = jiff::Timestamp::from_second(expires.cast_signed()).ok();
            print_result(global.output, "", &json!({ "token": *text, "id": id, "expires": expires }), &[])
        }
    }
}

/// Enrollers come first, even if they are down now, because other hosts may be replaced before the token expires.
fn default_seeds(mut members: Vec<MemberReport>, enrollers: &BTreeSet<NodeId>) -> Vec<String> {
    // The addresses of pods change, and a host outside the cluster may not reach them.
    let is_pod = |member: &MemberReport| member.name.ends_with(POD_SUFFIX);
    let is_lasting = |member: &MemberReport| enrollers.contains(&member.id) && !is_pod(member);

    members.retain(|member| member.state == MemberState::Alive || is_lasting(member));
    members.sort_by_key(|member| (!is_lasting(member), is_pod(member), member.state != MemberState::Alive));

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

const LISTING: Listing<TokenReport> = Listing {
    columns: &[
        column("TOKEN", |report| report.token.to_string()),
        column("NODE", |report| report.node.clone()),
        wide_column("ID", |report| report.id.to_string()),
        column("EXPIRES", |report| time_and_remaining(report.expires)),
        wide_column("SIGNER", |report| report.signer.clone()),
    ],
    name: |report| report.token.to_string(),
    empty: "no token was used",
};
