//! `starling init`: makes this host the first one of a new mesh. It combines `ca init`, `ca enroller`, the start of the agent, and
//! `token create`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use starling_admin::StatusReport;
use starling_config::default::{CA_DIR, IDENTITY_DIR};
use starling_identity::ca::{self, EnrollerRequest};
use starling_identity::{Identity, JoinToken, Participation, TokenRequest};
use starling_proto::{ServicePattern, TrustDomain, clock, joined};

use crate::args::{Global, duration, path};
use crate::documents::sign::{KnownArguments, Signing, show_recovery_key};
use crate::failure::{Exit, Failure};
use crate::output::{counted, print_result, time_and_remaining};
use crate::setup;

const DEFAULT_TRUST_DOMAIN: &str = "mesh.internal";
const ALL_SERVICES: &str = "*/*";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Name of the mesh [default: mesh.internal]
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<TrustDomain>,
    /// Name of this node [default: host name]
    #[arg(long)]
    name: Option<String>,
    /// CA directory of the mesh, which other commands take as --dir
    #[arg(long, value_name = "DIR", value_parser = path(), default_value = CA_DIR)]
    dir: PathBuf,
    /// Service that hosts with the printed token may run; repeatable
    #[arg(long = "service", value_name = "SERVICE", value_parser = super::ca::service, default_value = ALL_SERVICES)]
    services: Vec<ServicePattern>,
    /// Number of hosts that may join with the token
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    uses: u32,
    /// Time until the token expires
    #[arg(long, value_parser = duration, default_value = "1h")]
    ttl: Duration,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let loaded = setup::require_package()?;

    let is_new = !setup::has_identity(Path::new(IDENTITY_DIR));
    if is_new {
        create_mesh(arguments, arguments.name.as_ref().unwrap_or(&loaded.config.node.name))?;
    }

    let identity = Identity::load(Path::new(IDENTITY_DIR)).map_err(Failure::failed)?;
    check_is_as_asked(&identity, arguments)?;
    let status = setup::start_agent(global, &identity, false).await?;

    let has_ca = arguments.dir.join(ca::name::CA_KEY).exists();
    let token = if has_ca { Some(create_token(global, arguments, &status).await?) } else { None };
    print(global, arguments, &status, token.as_ref(), is_new)
}

fn create_mesh(arguments: &Arguments, name: &str) -> Result<(), Failure> {
    let dir = &arguments.dir;
    if dir.join(ca::name::DOCUMENTS).exists() {
        let hint = "add this host to it with `starling join`, or name another --dir for a new mesh";
        return Err(Failure::new(Exit::Failed, format!("{} belongs to an existing mesh", dir.display()), hint));
    }

    let domain = match &arguments.trust_domain {
        Some(domain) => domain.clone(),
        None => DEFAULT_TRUST_DOMAIN.parse().map_err(Failure::failed)?,
    };
    // Validate the name before any file is written, so that an error leaves no incomplete mesh.
    starling_proto::SpiffeId::try_new(domain.clone(), name)
        .map_err(|error| Failure::new(Exit::Failed, error.to_string(), "choose another name with --name"))?;

    setup::choose_vip_range()?;
    // An interrupted run may have created the CA already.
    if !dir.join(ca::name::CA_KEY).exists() {
        ca::init(dir, &domain)?;
    }

    let request = EnrollerRequest {
        dir: dir.clone(),
        name: name.to_owned(),
        services: vec![ALL_SERVICES.parse().map_err(Failure::failed)?],
        lifetime: None,
        out: IDENTITY_DIR.into(),
        force: false,
    };
    let (_, change) = ca::enroller(&request, Vec::new())?;
    show_recovery_key(change.recovery_key.as_ref());

    // Otherwise, a host that already lists seeds would wait for their documents.
    if let Some(fingerprint) = change.store.first_fingerprint() {
        Participation::Founder(fingerprint).write(&request.out).map_err(Failure::failed)?;
    }
    Ok(())
}

fn check_is_as_asked(identity: &Identity, arguments: &Arguments) -> Result<(), Failure> {
    let domain = identity.trust_domain();
    let name = identity.spiffe().node();
    if arguments.trust_domain.as_ref().is_none_or(|asked| asked == domain)
        && arguments.name.as_ref().is_none_or(|asked| asked == name)
    {
        return Ok(());
    }

    let message = format!("this host is already the node {name} of the mesh {domain}");
    Err(Failure::new(Exit::Failed, message, "nothing was changed; to start over, purge the package first"))
}

async fn create_token(global: &Global, arguments: &Arguments, status: &StatusReport) -> Result<JoinToken, Failure> {
    let signing = Signing::of_authority(global, &arguments.dir, &KnownArguments::default()).await?;
    let request = TokenRequest {
        name: "*".to_owned(),
        services: arguments.services.clone(),
        uses: arguments.uses,
        expires: clock::now_secs() + arguments.ttl.as_secs(),
        seeds: vec![status.node.address.to_string()],
        forget_after: None,
    };
    JoinToken::create(request, &signing.store, &*signing.signer).map_err(Failure::failed)
}

fn print(
    global: &Global,
    arguments: &Arguments,
    status: &StatusReport,
    token: Option<&JoinToken>,
    is_new: bool,
) -> Result<(), Failure> {
    let mut value = json!({ "mesh": status.mesh, "node": status.node.name, "changed": is_new });
    let mut rows = vec![
        ("mesh", format!("{}{}", status.mesh, if is_new { "" } else { " (exists already)" })),
        ("node", format!("{} is ready at {}", status.node.name, status.node.address)),
    ];

    let Some(token) = token else {
        rows.push(("next", "for another host, run `starling token create` where the CA directory is".to_owned()));
        return print_result(global.output, "", &value, &rows);
    };

    let text = token.to_text();
    let expires = Timestamp::from_second(token.grant().expires.cast_signed()).map_err(Failure::failed)?;
    value["dir"] = json!(arguments.dir);
    value["token"] = json!(*text);
    value["expires"] = json!(expires);

    let hosts = counted(arguments.uses as usize, "host");
    let allows_all = arguments.services.iter().any(ServicePattern::is_any);
    let services = if allows_all { "any service".to_owned() } else { joined(&arguments.services) };
    rows.extend([
        (
            "ca",
            format!(
                "{} controls the mesh: back it up; for production, move it to a safe machine",
                arguments.dir.display()
            ),
        ),
        (
            "token",
            format!("admits {hosts} with any name that may run {services}, until {}", time_and_remaining(expires)),
        ),
        ("next", format!("on each other host: echo {} | sudo starling join - --start", *text)),
    ]);
    print_result(global.output, &text, &value, &rows)
}
