//! `starling join`: exchanges a token for an identity at an enroller. The agent does the same at startup if needed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use jiff::Timestamp;
use rand::seq::IteratorRandom;
use serde_json::json;
use starling_apply::links::links_of;
use starling_apply::{store_of, verified_documents};
use starling_config::default::{self, IDENTITY_DIR};
use starling_config::{Config, Host};
use starling_documents::{Hash, Store};
use starling_identity::{Identity, IdentityFiles, JoinToken, ca, certificate_name};
use starling_membership::{
    EnrollClient, EnrollError, Enrolled, JoinRequest, PodJoinRequest, RenewRequest, known_addresses,
    renew_own_certificate, stored_seeds,
};
use starling_proto::{Finding, NodeId, Seed, ServicePattern, ServicePatterns, TransportMode, clock, joined, text_file};

use crate::args::{Global, path};
use crate::failure::{Exit, Failure};
use crate::output::{self, print_result, time_and_remaining};
use crate::setup;

/// Maximum size of a file with a token, in bytes.
const MAX_TOKEN_FILE: u64 = 1 << 20;
/// Number of stored members that are queried for enrollers if the certificate is unusable at startup.
const MAX_KNOWN_MEMBERS: usize = 8;
/// Prefix of every join token. Arguments without it are not secret.
const TOKEN_PREFIX: &str = "starling-join-";
/// Bytes that a pipe buffers (pipe(7)). A join token has about 1,000.
const PIPE_CAPACITY: usize = 1 << 16;
pub(super) const CLOCK_HINT: &str = "compare `date -u` here with the true time, and set the clock that differs, for example with `timedatectl set-ntp true`";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Token of `starling token create`; `-` reads it from stdin, so that it is in no shell history
    token: String,
    /// Name of the node, if the token allows several [default: host name]
    #[arg(long)]
    name: Option<String>,
    /// Output directory
    #[arg(long, value_name = "DIR", value_parser = path(), default_value = IDENTITY_DIR)]
    dir: PathBuf,
    /// Replace the certificate of this host, for example to add a service; the node keeps its id unless its name changes
    #[arg(long)]
    force: bool,
    /// Also start the agent with systemd, and wait until it is ready; a host that has joined gives up services that the token lacks
    #[arg(long, conflicts_with = "dir")]
    start: bool,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    hide_token(Some(&arguments.token));
    let token = read_token(&arguments.token)?;
    if arguments.start {
        setup::require_package()?;
    }

    let before = Identity::load(&arguments.dir).ok();
    let was_enroller = arguments.dir.join(ca::name::ENROLLER_KEY).exists();
    if let Some(identity) = &before
        && (arguments.start || !arguments.force)
    {
        refuse_other_mesh(global, &token, identity, &arguments.dir).await?;
    }

    // With `--start`, the existing identity is kept if it fits the token (`is_member`). If it also has services that the
    // token lacks, the host joins again under the same name, and gives those services up.
    let is_copy = arguments.start && arguments.name.is_none() && has_other_host_name(&arguments.dir);
    let new_name = is_copy.then(|| node_name(&token, None, None));
    let new_name = new_name.filter(|name| name_on_disk(&arguments.dir).is_some_and(|own| own != *name));
    let may_keep = arguments.start && !arguments.force && new_name.is_none();
    let fitting = before.as_ref().filter(|own| may_keep && fits_token(own, &token, arguments));
    let is_member = fitting.is_some_and(|own| excess_services(&token, own).is_empty());
    if !is_member {
        let name = match (fitting, new_name) {
            (_, Some(name)) => name,
            (Some(own), None) => {
                refuse_loss_of_services(global, &token, own).await?;
                own.spiffe().node().to_owned()
            }
            (None, None) if !arguments.force && setup::has_identity(&arguments.dir) => {
                name_of_repeated_join(&token, arguments)?
            }
            (None, None) => node_name(&token, arguments.name.as_deref(), before.as_ref()),
        };

        if arguments.dir == Path::new(IDENTITY_DIR) {
            setup::choose_vip_range()?;
        }
        let result = join(&token, &name, &arguments.dir, arguments.force).await;
        result.map_err(|failure| match fitting {
            Some(own) => {
                let message =
                    format!("this host keeps {}: {}", excess_services(&token, own).join(", "), failure.message());
                failure.with_message(message)
            }
            None => failure,
        })?;
    }

    let identity = Identity::load(&arguments.dir).map_err(Failure::failed)?;
    if let Some(old) = before.filter(|old| old.spiffe() != identity.spiffe() && old.node_id() != identity.node_id()) {
        warn_of_old_key(&old, was_enroller);
    }

    let next = if arguments.start {
        setup::start_agent(global, &identity, identity.is_from_enroller()).await?;
        "the agent is ready: offer a service with `starling register`, or label a container"
    } else {
        next_step(global, identity.node_id()).await
    };

    let spiffe = identity.spiffe();
    let until = Timestamp::try_from(identity.not_after()).map_err(anyhow::Error::from)?;
    let shown = arguments.dir.display().to_string();
    let value = json!({
        "dir": shown,
        "spiffe": spiffe.to_string(),
        "id": identity.node_id(),
        "not_after": until,
        "changed": !is_member,
    });
    let rows = [
        ("joined", format!("{} as {}", spiffe.trust_domain(), spiffe.node())),
        ("until", format!("{}; renews automatically", time_and_remaining(until))),
        (if is_member { "kept" } else { "wrote" }, shown.clone()),
        ("next", next.to_owned()),
    ];
    print_result(global.output, &shown, &value, &rows)
}

/// Whether the machine had another host name when it joined. It is then usually a copy, such as one from an image.
fn has_other_host_name(dir: &Path) -> bool {
    let stored = ca::read(&dir.join(ca::name::HOST_NAME)).ok();
    stored.zip(Host::detect().name).is_some_and(|(stored, name)| stored.trim() != name)
}

/// The name in the certificate, even if that has expired.
fn name_on_disk(dir: &Path) -> Option<String> {
    certificate_name(&ca::read(&dir.join(ca::name::NODE_CERTIFICATE)).ok()?)
}

fn warn_of_old_key(old: &Identity, was_enroller: bool) {
    let name = old.spiffe().node();
    let authority = if was_enroller { ", and this host is no enroller any more" } else { "" };
    let message = format!("the new name has a new key{authority}; a backup of {name} can still join as before");
    let hint = format!("unless another host uses that key, revoke it: `starling revoke {} --dir CA`", old.node_id());
    output::report(&Finding::warning(message).with_hint(hint));
}

/// A new identity would not be enough, because the agent has the documents and members of its mesh.
async fn refuse_other_mesh(global: &Global, token: &JoinToken, identity: &Identity, dir: &Path) -> Result<(), Failure> {
    let mut store =
        Store::of_trusted(identity.trust_domain().clone(), identity.documents().to_vec(), clock::now_secs());
    let is_known = |store: &Store| store.mesh().is_none() || store.has_fingerprint(token.grant().fingerprint);

    // The identity learns of a recovery only at its next renewal.
    if !is_known(&store)
        && let Ok(report) = global.agent_client().signed_documents().await
    {
        store.merge(verified_documents(&report, store.domain()).unwrap_or_default(), clock::now_secs());
    }
    if is_known(&store) {
        return Ok(());
    }

    let message = format!("{} has an identity already, and the token is for another mesh", dir.display());
    let hint =
        "after a recovery, start the agent first; to leave the present mesh, purge the package and install it again";
    Err(Failure::new(Exit::Failed, message, hint))
}

/// Whether an identity of the token's mesh has its name and at least its services. The token may have expired since.
fn fits_token(identity: &Identity, token: &JoinToken, arguments: &Arguments) -> bool {
    let name = identity.spiffe().node();

    identity.mesh().is_some()
        && token.grant().allows_name(name)
        && arguments.name.as_deref().is_none_or(|asked| asked == name)
        && lacking_services(token, identity).is_empty()
}

/// The services that the certificate has, and the token does not grant.
fn excess_services(token: &JoinToken, identity: &Identity) -> Vec<String> {
    let is_granted = |own: &&ServicePattern| token.grant().services.iter().any(|granted| granted.covers(own));
    identity.services().iter().filter(|own| !is_granted(own)).map(ServicePattern::short).collect()
}

/// A playbook may repeat an earlier token. That must not take away a service that the host has begun to run since.
async fn refuse_loss_of_services(global: &Global, token: &JoinToken, identity: &Identity) -> Result<(), Failure> {
    let name = identity.spiffe().node();
    let granted = ServicePatterns::from(token.grant().services.clone());
    setup::require_package()?.check_certificate(name, &granted, true)?;

    let client = global.agent_client();
    let ports = client.ports().await.unwrap_or_default();
    let own = ports.iter().filter(|port| port.node == name && !granted.matches(&port.service));
    let mut lost: BTreeSet<_> = own.map(|port| port.service.to_string()).collect();

    let store = client.signed_documents().await.ok().and_then(|documents| store_of(&documents).ok());
    for link in links_of(store.as_ref(), &[]) {
        if link.is_gateway(name, identity.services()) && !link.is_gateway(name, &granted) {
            lost.insert(format!("the link {} ({})", link.name, link.name.pattern().short()));
        }
    }
    if lost.is_empty() {
        return Ok(());
    }

    let message = format!("this host runs {}, which the token does not grant", joined(lost));
    Err(Failure::new(
        Exit::Failed,
        message,
        "nothing was changed; create a token with all its services, or add --force",
    ))
}

/// The services that the token grants, and the certificate does not.
fn lacking_services(token: &JoinToken, identity: &Identity) -> Vec<String> {
    let granted = token.grant().services.iter();
    granted
        .filter(|granted| !identity.services().iter().any(|own| own.covers(granted)))
        .map(ToString::to_string)
        .collect()
}

/// A join may be repeated with the same token and name, because it may have been interrupted just before its exit. The
/// enroller decides again, so a revoked host is not told that it has joined.
fn name_of_repeated_join(token: &JoinToken, arguments: &Arguments) -> Result<String, Failure> {
    let grant = token.grant();
    let used = ca::read(&arguments.dir.join(ca::name::TOKEN_ID)).unwrap_or_default();
    let identity = Identity::load(&arguments.dir);

    if used.trim() == grant.id().to_string()
        && grant.expires > clock::now_secs()
        && let Ok(identity) = &identity
        && arguments.name.as_deref().is_none_or(|name| name == identity.spiffe().node())
    {
        return Ok(identity.spiffe().node().to_owned());
    }

    let lacking = identity.map_or_default(|identity| lacking_services(token, &identity));
    let detail = if lacking.is_empty() { String::new() } else { format!(", without {}", lacking.join(", ")) };

    let message = format!("{} has an identity already{detail}", arguments.dir.display());
    let hint = "`starling identity --renew` renews it; --force replaces it, for other services or another name";
    Err(Failure::new(Exit::Failed, message, hint))
}

/// The user's next step. A running agent picks up the new files, unless they have another key.
async fn next_step(global: &Global, key: NodeId) -> &'static str {
    match global.client().identity().await {
        Ok(running) if running.id == key => "nothing: the running agent uses the new certificate within seconds",
        Ok(_) => "restart the agent, which runs with another key: `systemctl restart starling`",
        Err(_) if Path::new(default::FILE).exists() => {
            "start the agent: `systemctl start starling`, or `starling agent`"
        }
        Err(_) => "create /etc/starling/starling.toml, which may be empty, and run `starling agent`",
    }
}

fn read_token(text: &str) -> Result<JoinToken, Failure> {
    let text = match text {
        "-" if io::stdin().is_terminal() => prompt()?,
        "-" => text_file::read(io::stdin(), MAX_TOKEN_FILE)?,
        text => text.to_owned(),
    };
    text.parse().map_err(|error: starling_identity::TokenError| {
        Failure::new(Exit::Failed, error.to_string(), "`starling token create` prints a token")
    })
}

/// Reads a typed or pasted token, which may span several lines.
fn prompt() -> Result<String, Failure> {
    eprint!("token: ");
    let mut text = String::new();
    while io::stdin().read_line(&mut text)? > 0 && text.parse::<JoinToken>().is_err() {}
    Ok(text)
}

/// The name that the token allows: the given one, the host name, the present one, or the pattern with a random part.
fn node_name(token: &JoinToken, given: Option<&str>, present: Option<&Identity>) -> String {
    let grant = token.grant();
    let present = present.map(|identity| identity.spiffe().node().to_owned());
    let allowed = Host::detect().name.into_iter().chain(present).find(|name| grant.allows_name(name));

    if let Some(given) = given {
        return given.to_owned();
    }
    if !grant.name.contains('*') {
        return grant.name.clone();
    }
    allowed.unwrap_or_else(|| grant.name.replacen('*', &format!("{:06x}", rand::random::<u32>() >> 8), 1))
}

/// IPv6 if the seeds have no other address.
fn local_address(seeds: &[String]) -> IpAddr {
    let is_ipv6 = |seed: &String| matches!(seed.parse(), Ok(Seed::Addr(SocketAddr::V6(_))));
    if !seeds.is_empty() && seeds.iter().all(is_ipv6) {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED)
    } else {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    }
}

/// Exchanges the token for an identity in `dir`. With `is_forced`, a revoked key is replaced.
async fn join(token: &JoinToken, name: &str, dir: &Path, is_forced: bool) -> Result<Enrolled, Failure> {
    let client = EnrollClient::new(local_address(&token.grant().seeds), TransportMode::Both);
    let client = client.map_err(|error| failed(&error))?;
    let host_name = Host::detect().name;
    let request = JoinRequest { token, name, host_name: host_name.as_deref(), dir, replace_revoked_key: is_forced };
    client.join(&request).await.map_err(|error| failed(&error))
}

fn failed(error: &EnrollError) -> Failure {
    let (exit, hint) = match error {
        EnrollError::Refused { code, .. } => (
            Exit::Denied,
            match &**code {
                "spent" => "if you did not use the token, revoke that node: `starling revoke ID`",
                "name-taken" => "give the host another name, or `starling revoke` the old key",
                "expired" | "forged" | "revoked" => "`starling token create` makes another token",
                "clock" => "set the clock of the enroller",
                "pod-token" => "the token must be a projected one with the audience starling, of a pod that runs",
                "pod-spent" => "another key joins once that node is down, with a later token; else replace the pod",
                "unsupported" => {
                    "add the output of `starling k8s trust` to the configuration of the enrollers, and reload it"
                }
                _ => "",
            },
        ),
        EnrollError::Unreachable(_) => {
            (Exit::Unreachable, "are UDP and TCP port 7947 of the seeds open for this host?")
        }
        EnrollError::Busy(_) | EnrollError::NoEnroller | EnrollError::Outdated => (Exit::Unreachable, "try again"),
        EnrollError::NameInUse(_) => (Exit::Denied, "give the host another name, or stop the other one"),
        EnrollError::Clock(_) => (Exit::Failed, CLOCK_HINT),
        _ => (Exit::Failed, ""),
    };
    Failure::new(exit, error.to_string(), hint)
}

/// Joins with the service account token of this pod.
pub(super) async fn join_as_pod(config: &Config, is_node_agent: bool) -> Result<Enrolled, Failure> {
    let unreadable = |error: String| Failure::new(Exit::Failed, error, "identity.token_file names the projected token");
    let token_file = config.identity.token_file.as_ref().ok_or_else(|| unreadable("there is no token".to_owned()))?;
    let token = ca::read(token_file).map_err(|error| unreadable(error.to_string()))?;
    let fingerprint: Hash = config.identity.fingerprint.as_deref().unwrap_or_default().parse().map_err(unreadable)?;

    let client = EnrollClient::new(config.mesh.bind, config.mesh.carriers).map_err(|error| failed(&error))?;
    let request = PodJoinRequest {
        token: token.trim(),
        fingerprint,
        seeds: &config.mesh.seeds,
        name: &config.node.name,
        dir: &config.identity.dir,
        is_node_agent,
    };
    client.join_as_pod(&request).await.map_err(|error| failed(&error))
}

/// Gets an identity before the agent starts, if there is none and a token is given. Replaces an unusable certificate,
/// with the token if enrollers refuse to renew it. Returns the files that could not be written.
pub(super) async fn before_start(config: &Config, token: Option<&str>) -> Result<IdentityFiles, Failure> {
    if let Some(unwritten) = replace_unusable(config).await {
        return Ok(unwritten);
    }

    let joined = match (token, &config.identity.token_file) {
        (Some(token), _) => {
            let token = read_token(token)?;
            join(&token, &node_name(&token, None, None), &config.identity.dir, false).await?
        }
        (None, Some(_)) => join_as_pod(config, false).await?,
        (None, None) => return Ok(IdentityFiles::default()),
    };
    eprintln!("joined {} as {}", joined.peer.spiffe.trust_domain(), joined.peer.spiffe.node());
    Ok(IdentityFiles::default())
}

/// Like [`before_start`], for the agent of a Kubernetes node.
pub(super) async fn identity_of_node_agent(config: &Config) -> Result<IdentityFiles, Failure> {
    match replace_unusable(config).await {
        Some(unwritten) => Ok(unwritten),
        None => join_as_pod(config, true).await.map(|_| IdentityFiles::default()),
    }
}

/// Renews the certificate on disk if it has expired or does not match its key. `None` if there is none, or if enrollers
/// refuse.
async fn replace_unusable(config: &Config) -> Option<IdentityFiles> {
    let dir = &config.identity.dir;
    if !dir.join(ca::name::NODE_CERTIFICATE).exists() {
        return None;
    }

    let cause = match Identity::load(dir) {
        Err(error) if error.is_of_certificate() && dir.join(ca::name::DOCUMENTS).exists() => error,
        _ => return Some(IdentityFiles::default()),
    };

    match request_renewal(config).await {
        Ok(files) => {
            eprintln!("renewed the certificate of this node, because it could not be used: {}", cause.cause());
            // If the write fails, return the files: the running node retries the write and logs its error.
            Some(files.write(dir).map_or(files, |()| IdentityFiles::default()))
        }
        // Unless the enrollers have refused, the start continues, and loading the identity reports the certificate's error.
        Err(error) => {
            let message = format!("the certificate of this node cannot be used, and was not renewed: {error}");
            output::report_multiline(&Finding::warning(message));
            (!matches!(error, EnrollError::Refused { .. })).then(IdentityFiles::default)
        }
    }
}

/// The request with which a node that does not run renews its certificate.
pub(super) fn renewal_request(config: &Config) -> Result<RenewRequest, EnrollError> {
    let mut seeds = config.mesh.seeds.clone();
    seeds.extend(stored_seeds(&config.identity.dir));
    let known = known_addresses(&config.node.data_dir).into_iter().sample(&mut rand::rng(), MAX_KNOWN_MEMBERS);
    seeds.extend(known.into_iter().map(Seed::Addr));
    RenewRequest::read(&config.identity.dir, seeds)
}

async fn request_renewal(config: &Config) -> Result<IdentityFiles, EnrollError> {
    let dir = &config.identity.dir;
    let request = renewal_request(config)?;

    // The node may have become an enroller since its last renewal, or ceased to be one.
    let renew_as_enroller = || {
        let request = RenewRequest::read(dir, Vec::new())?.with_stored_documents(&config.node.data_dir)?;
        renew_own_certificate(dir, &request)
    };

    // An enroller renews its own expired certificate, as after the whole mesh was off. One that is not valid yet
    // suggests a wrong clock.
    if request.has_expired()
        && let Some(files) = renew_as_enroller()?
    {
        return Ok(files);
    }

    let client = EnrollClient::new(config.mesh.bind, config.mesh.carriers)?;
    match client.renew(request).await {
        Ok(enrolled) => Ok(enrolled.files),
        // The peers have the same time and no valid certificate either.
        Err(error @ (EnrollError::NoEnroller | EnrollError::Refused { .. })) => renew_as_enroller()?.ok_or(error),
        Err(error) => Err(error),
    }
}

/// Hides a token among the process arguments, which all users of the host can read. Executes this program again with
/// the same process id and the token on stdin. Returns if there is nothing to hide, or on an error.
pub(super) fn hide_token(token: Option<&str>) {
    let Some(token) = token else { return };
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if !token.trim_start().starts_with(TOKEN_PREFIX) || !replace_token(&mut arguments, token) {
        return;
    }

    if let Err(error) = exec_with_stdin(&arguments, token) {
        output::report_multiline(&Finding::warning(format!("other users of this host can read the token: {error}")));
    }
}

/// Replaces the token with `-`. Returns false if no argument contains it.
fn replace_token(arguments: &mut [OsString], token: &str) -> bool {
    let found = arguments.iter_mut().find(|argument| argument.to_str().is_some_and(|text| text.ends_with(token)));
    let Some(argument) = found else { return false };
    let option = argument.to_str().and_then(|text| text.strip_suffix(token)).unwrap_or_default();
    *argument = format!("{option}-").into();
    true
}

fn exec_with_stdin(arguments: &[OsString], token: &str) -> io::Result<()> {
    if token.len() >= PIPE_CAPACITY {
        return Err(io::Error::other("it is too long for a pipe"));
    }

    let (reader, mut writer) = io::pipe()?;
    writer.write_all(token.as_bytes())?;
    drop(writer);

    let [name, others @ ..] = arguments else { return Ok(()) };
    // The program may have been replaced on disk since its start.
    Err(Command::new("/proc/self/exe").arg0(name).args(others).stdin(reader).exec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_replaced_in_any_position() {
        for (before, after) in [
            (&["starling", "join", "TOKEN", "--dir", "/d"][..], &["starling", "join", "-", "--dir", "/d"][..]),
            (&["starling", "agent", "--join", "TOKEN"], &["starling", "agent", "--join", "-"]),
            (&["starling", "agent", "--join=TOKEN"], &["starling", "agent", "--join=-"]),
        ] {
            let mut arguments: Vec<OsString> = before.iter().map(OsString::from).collect();
            assert!(replace_token(&mut arguments, "TOKEN"));
            assert_eq!(arguments, after);
        }
        let mut from_environment = ["starling", "agent"].map(OsString::from);
        assert!(!replace_token(&mut from_environment, "TOKEN"));
    }
}
