//! The commands of `starling`. Data goes to stdout, diagnostics to stderr. `docs/reference/cli.md` lists the exit
//! codes.

/// Replaces `std::eprintln!`, which panics if stderr is closed: a command must still undo its work.
macro_rules! eprintln {
    () => { eprintln!("") };
    ($($argument:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{}\n", format_args!($($argument)*)));
    }};
}

mod admin;
mod agent;
mod agent_trust;
mod args;
mod ca;
mod capture;
mod chaos;
mod check;
mod cluster_access;
mod configuration;
mod containers;
mod dashboard;
mod demo;
mod direct;
mod documents;
mod failure;
mod help;
mod holds;
mod home;
mod identity;
mod init;
mod join;
mod kept_certificates;
mod key_origins;
mod keyring;
mod kubernetes;
mod links;
mod log;
mod members;
mod observe;
mod output;
mod plan;
mod policy;
mod production;
mod protection;
mod quota;
mod register;
mod removal;
mod revoke;
mod route_change;
mod routes;
mod runtime;
mod seen_certificates;
mod services;
mod setup;
mod split;
mod status;
mod token;
mod trial;
mod why;

use std::ffi::OsStr;
use std::process::ExitCode;
use std::sync::Arc;

use args::Global;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use failure::{Exit, Failure};
use output::{Format, Graph, print_document, write_stdout};
use runtime::block_on;
use serde_json::json;
use starling_admin::{ServiceChange, SshTarget, SshTunnel};
use starling_config::default::ADMIN_SOCKET;
use starling_host::memory::forbid_core_files;
use starling_kubernetes::access::{ClusterTunnel, has_kubeconfig};
use starling_kubernetes::cni::NodeDirs;
use starling_proto::Finding;

#[derive(Debug, Parser)]
#[command(name = "starling", version, about = "A service mesh without a control plane", propagate_version = true)]
#[command(
    after_help = "Exit codes: 0 ok, 1 failed, 2 usage, 3 agent unreachable, 4 not found, 5 denied, 6 not tested, 124 timed out"
)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run the agent until SIGTERM; it then drains and leaves the mesh
    Agent(agent::Arguments),
    /// Run a mesh on loopback with sample services and load, and stop a backend and a node
    Demo(demo::Arguments),
    #[command(hide = true)]
    DemoService(demo::ServiceArguments),
    /// Apply the changed configuration and certificates to the running agent; an error changes nothing
    Reload,
    /// Offer a program as a service of this node, until `deregister`; survives restarts of the agent
    Register(register::Arguments),
    /// Stop offering a registered service; open requests finish
    Deregister(register::Name),
    /// Ask callers to prefer other nodes for all services and links of this one, until the agent restarts
    Drain,
    /// Check a configuration and show the values that are not defaults
    Validate(configuration::ValidateArguments),
    /// Create a mesh on this host, start its agent, and print the command for the next host
    Init(init::Arguments),
    /// Create the root certificate of a mesh and the identities of its nodes
    #[command(subcommand)]
    Ca(ca::Verb),
    /// Create, list and revoke tokens with which hosts join
    #[command(subcommand)]
    Token(token::TokenVerb),
    /// Get this host's identity from an enroller of the mesh
    Join(join::Arguments),
    /// Revoke a node, so that it can no longer connect; after a theft, add --since
    Revoke(revoke::Arguments),
    /// Undo the revocation of a node
    Unrevoke(revoke::UnrevokeArguments),
    /// Show the certificate of this node, or renew it
    Identity(identity::IdentityArguments),
    /// List signed documents
    Get(documents::get::GetArguments),
    /// Sign the documents of files or directories and publish them
    Apply(documents::apply::ApplyArguments),
    /// Send a share of the requests for a service to each of its versions, or release one in guarded steps
    Split(split::Arguments),
    /// Show where databases live, or declare the home of one after a move or a restore
    Home(home::Arguments),
    /// Inject delays, failures and network partitions, for a limited time
    #[command(subcommand)]
    Chaos(chaos::Verb),
    /// Delete a document, or those of a file
    Delete(documents::delete::DeleteArguments),
    /// Make a trial of `--for` permanent, on all hosts
    Confirm(trial::Arguments),
    /// Revert a split, or a trial of `--for`, also after its confirmation
    Undo(trial::Arguments),
    /// Print policies of Istio or Linkerd, and routes of Linkerd, as documents for `apply`
    Convert(documents::convert::ConvertArguments),
    /// Show what files would change
    Diff(documents::diff::DiffArguments),
    /// Show the known versions of a document
    History {
        /// Kind, such as Revocation; or a service, for its route
        #[arg(value_name = "KIND|SERVICE")]
        kind: String,
        /// Name, or NAMESPACE/NAME
        name: Option<String>,
    },
    /// Show which calls of the last hour new policies would deny or allow, routes would send elsewhere, and quotas would refuse
    Plan(plan::Arguments),
    /// Test authorization policies, and set their default
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Give others the right to sign documents
    #[command(subcommand)]
    Admin(admin::Verb),
    /// List and rotate the group keys that encrypt gossip
    #[command(subcommand)]
    Keyring(keyring::Verb),
    /// Redirect traffic of programs to the agent, without changing them
    #[command(subcommand)]
    Capture(capture::Verb),
    /// Connect labelled containers of Docker and Podman to the agent; the package runs it
    Containers(containers::Arguments),
    /// Print Kubernetes manifests with an agent as sidecar in each pod
    Inject(kubernetes::InjectArguments),
    /// Add sidecars to labelled pods when they are created; the Helm chart runs it
    #[command(hide = true)]
    Webhook(kubernetes::WebhookArguments),
    /// Hold a new pod back until the node agent has captured it; the container runtime runs it
    #[command(hide = true)]
    Cni(NodeDirs),
    /// Admit the pods of a Kubernetes cluster to the mesh
    #[command(subcommand)]
    K8s(kubernetes::Verb),
    /// Show a summary of this node and its mesh
    Status,
    /// Check host, agent and mesh; each problem has a hint
    Check(check::CheckArguments),
    /// List the members of the mesh
    Members(members::Arguments),
    /// Remove a member that is down and will not return
    ForceLeave(members::ForceLeaveArguments),
    /// List the links to other meshes, with the state of each gateway
    Links(links::Arguments),
    /// List the services of the mesh
    Services(services::Arguments),
    /// List the endpoints of a service and their state
    Endpoints(services::EndpointsArguments),
    /// Show the settings, routes and endpoints of a service, or what happens to one request
    Why(why::Arguments),
    /// Show who uses how much of the quotas of a service, over the whole mesh
    Usage(quota::UsageArguments),
    /// Show request rate, success rate and latency of this node, or of the whole mesh
    Stat(observe::stat::StatArguments),
    /// Show the calls of the whole mesh live, worst first
    Top(observe::top::TopArguments),
    /// Show who calls whom, with which identity, and whether encrypted
    Edges(observe::edges::EdgesArguments),
    /// List starts, restarts, members that went down, changes of policies and weights, and circuit breakers
    Events(observe::events::EventsArguments),
    /// Show the requests to a service as they happen
    Tap(observe::tap::TapArguments),
    /// Search the log lines of programs, and their requests
    Logs(observe::logs::LogsArguments),
    /// Show one request through all services, or list slow or failed ones
    Trace(observe::trace::TraceArguments),
    /// Open the dashboard in a browser, with traces, logs and policies
    Dashboard(dashboard::Arguments),
    /// Print a completion script for a shell
    Completion(CompletionArguments),
    /// Print the manual page
    Man,
    /// Print the version
    Version,
}

impl Verb {
    /// Whether the command changes this host or its agent.
    const fn is_local(&self) -> bool {
        self.needs_host() || matches!(self, Self::Reload | Self::Register(_) | Self::Deregister(_) | Self::Drain)
    }

    /// Whether the command changes this host by other means than the admin API.
    const fn needs_host(&self) -> bool {
        use chaos::Verb::{Down, Exec, Search, Up};

        matches!(
            self,
            Self::Agent(_)
                | Self::Init(_)
                | Self::Join(_)
                | Self::Containers(_)
                | Self::Capture(_)
                | Self::Chaos(Up(_) | Down(_) | Exec(_) | Search(_))
        )
    }
}

/// Runs the command given in the process arguments.
pub fn run() -> ExitCode {
    // SIGHUP must not end an agent that is still starting. The agent unblocks it once it can reload.
    runtime::block_hangup();

    // Many commands read private keys, not only the agent.
    if let Err(error) = forbid_core_files() {
        let message = format!("a core file of this process would contain its keys: {error}");
        output::report_multiline(&Finding::warning(message));
    }

    let (mut cli, matches) = parse();
    if !matches!(cli.verb, Verb::Agent(_)) {
        runtime::unblock_signals();
    }

    let could_use_cluster = cli.global.tunnel.is_none() && !cli.global.is_admin_named && !cli.verb.is_local();
    let key = cli.global.read_key(matches.value_source("remote_key") == Some(ValueSource::CommandLine));
    match key.and_then(|()| dispatch(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) if failure.is_broken_pipe() => ExitCode::SUCCESS,
        Err(failure) => {
            let code = failure.report();
            if failure.exit() == Exit::Unreachable && could_use_cluster && has_kubeconfig() {
                output::report_hint("for the cluster in your kubeconfig, add --kube or set STARLING_KUBE=1");
            }
            code
        }
    }
}

/// Parses the command line, and exits after a usage error. Only `edges` takes a graph format.
fn parse() -> (Cli, ArgMatches) {
    // When the container runtime starts this program as a CNI plugin, the arguments come from the plugin's script.
    let arguments = starling_kubernetes::cni::script_arguments().unwrap_or_else(|| std::env::args_os().collect());
    let matches = matches_of(&arguments).unwrap_or_else(|error| {
        // The message quotes the argument, which may be a token in the wrong place.
        let text = error.to_string();
        let shown = starling_config::without_secrets(&text);
        if error.use_stderr() && shown != text {
            eprintln!("{}", shown.trim_end());
            std::process::exit(error.exit_code());
        }
        error.exit()
    });

    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.global.is_admin_named = matches.value_source("admin") != Some(ValueSource::DefaultValue);

    let format = matches.get_raw("output").and_then(|mut values| values.next()?.to_str());
    cli.global.graph = format.and_then(|format| Graph::from_str(format, false).ok());
    if cli.global.graph.is_some() && !matches!(cli.verb, Verb::Edges(_)) {
        Cli::command().error(ErrorKind::InvalidValue, "only `starling edges` has the formats dot and mermaid").exit();
    }

    let uses_cluster = cli.global.cluster.is_chosen(&matches);
    if uses_cluster.unwrap_or_else(|conflict| Cli::command().error(ErrorKind::ArgumentConflict, conflict).exit()) {
        let options = cli.global.cluster.options(cli.global.timeout);
        cli.global.tunnel = Some(Arc::new(ClusterTunnel::new(options, |agent| eprintln!("using {agent}"))));
    } else if let Some(target) = cli.global.admin.to_str().and_then(|admin| SshTarget::parse(admin, ADMIN_SOCKET)) {
        let invalid = |cause| Cli::command().error(ErrorKind::InvalidValue, format!("--admin: {cause}")).exit();
        cli.global.ssh = Some(Arc::new(SshTunnel::new(target.unwrap_or_else(invalid), cli.global.timeout)));
    }
    (cli, matches)
}

fn matches_of(arguments: &[impl AsRef<OsStr>]) -> Result<ArgMatches, clap::Error> {
    let parse = |command: Command| command.try_get_matches_from(arguments.iter().map(AsRef::as_ref));

    parse(Cli::command()).map_err(|mut error| {
        // Preparing the help of all commands takes time, so that is done only on demand.
        if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) {
            return parse(help::for_display(Cli::command())).err().unwrap_or(error);
        }
        help::suggest_synonym(&mut error);
        error
    })
}

fn dispatch(Cli { global, verb }: Cli) -> Result<(), Failure> {
    if global.tunnel.is_some() && verb.is_local() {
        let hint =
            "leave out the Kubernetes options and STARLING_KUBE; a cluster's agents follow its pods and Helm values";
        return Err(Failure::new(Exit::Usage, "this command acts on the local host, not on a cluster", hint));
    }
    if global.ssh.is_some() && verb.needs_host() {
        let hint = "run it there, with `ssh HOST sudo starling`; for this host, leave out --admin and STARLING_ADMIN";
        return Err(Failure::new(Exit::Usage, "this command acts on the local host, not on one of ssh://", hint));
    }

    match verb {
        Verb::Agent(arguments) => agent::run(arguments),
        Verb::Demo(arguments) => block_on(demo::run(&arguments)),
        Verb::DemoService(arguments) => block_on(demo::serve(arguments)),
        Verb::Reload => block_on(configuration::reload(&global)),
        Verb::Register(arguments) => block_on(register::register(&global, arguments)),
        Verb::Deregister(name) => block_on(register::deregister(&global, name)),
        Verb::Drain => block_on(register::change(&global, ServiceChange::Drain)),
        Verb::Validate(arguments) => configuration::validate(&global, arguments),
        Verb::Init(arguments) => block_on(init::run(&global, &arguments)),
        Verb::Ca(verb) => block_on(ca::run(&global, verb)),
        Verb::Token(verb) => block_on(token::token(&global, verb)),
        Verb::Join(arguments) => block_on(join::run(&global, &arguments)),
        Verb::Revoke(arguments) => block_on(revoke::revoke(&global, &arguments)),
        Verb::Unrevoke(arguments) => block_on(revoke::unrevoke(&global, &arguments)),
        Verb::Identity(arguments) => block_on(identity::identity(&global, &arguments)),
        Verb::Get(arguments) => block_on(documents::get::get(&global, &arguments)),
        Verb::Apply(arguments) => block_on(documents::apply::apply(&global, &arguments)),
        Verb::Split(arguments) => block_on(split::run(&global, &arguments)),
        Verb::Home(arguments) => block_on(home::run(&global, &arguments)),
        Verb::Chaos(verb) => block_on(chaos::run(&global, verb)),
        Verb::Delete(arguments) => block_on(documents::delete::delete(&global, &arguments)),
        Verb::Confirm(arguments) => block_on(trial::confirm_trials(&global, &arguments)),
        Verb::Undo(arguments) => block_on(trial::undo(&global, &arguments)),
        Verb::Convert(arguments) => documents::convert::convert_file(&arguments),
        Verb::Diff(arguments) => block_on(documents::diff::diff(&global, &arguments)),
        Verb::History { kind, name } => block_on(documents::history::history(&global, &kind, name.as_deref())),
        Verb::Plan(arguments) => block_on(plan::run(&global, &arguments)),
        Verb::Policy(verb) => block_on(policy::run(&global, verb)),
        Verb::Admin(verb) => block_on(admin::run(&global, verb)),
        Verb::Keyring(verb) => block_on(keyring::run(&global, verb)),
        Verb::Capture(verb) => capture::run(&global, verb),
        Verb::Containers(arguments) => block_on(containers::run(&global, arguments)),
        Verb::Inject(arguments) => block_on(kubernetes::inject(&global, arguments)),
        Verb::Webhook(arguments) => block_on(kubernetes::webhook(&global, arguments)),
        Verb::Cni(dirs) => kubernetes::cni(&dirs),
        Verb::K8s(verb) => kubernetes::run(&global, verb),
        Verb::Status => block_on(status::status(&global)),
        Verb::Check(arguments) => block_on(check::check(&global, &arguments)),
        Verb::ForceLeave(arguments) => block_on(members::force_leave(&global, &arguments)),
        Verb::Members(arguments) => block_on(members::run(&global, &arguments)),
        Verb::Links(arguments) => block_on(links::run(&global, &arguments)),
        Verb::Services(arguments) => block_on(services::run(&global, &arguments)),
        Verb::Endpoints(arguments) => block_on(services::endpoints(&global, &arguments)),
        Verb::Usage(arguments) => block_on(quota::usage(&global, &arguments)),
        Verb::Why(arguments) => block_on(why::run(&global, &arguments)),
        Verb::Stat(arguments) => block_on(observe::stat::stat(&global, &arguments)),
        Verb::Top(arguments) => block_on(observe::top::top(&global, &arguments)),
        Verb::Edges(arguments) => block_on(observe::edges::edges(&global, &arguments)),
        Verb::Events(arguments) => block_on(observe::events::events(&global, &arguments)),
        Verb::Tap(arguments) => block_on(observe::tap::tap(&global, arguments)),
        Verb::Logs(arguments) => block_on(observe::logs::logs(&global, arguments)),
        Verb::Trace(arguments) => block_on(observe::trace::trace(&global, arguments)),
        Verb::Dashboard(arguments) => block_on(dashboard::run(&global, &arguments)),
        Verb::Completion(arguments) => completion(&arguments, Cli::command()),
        Verb::Man => man(Cli::command()),
        Verb::Version => version(global.output),
    }
}

#[derive(Debug, Args)]
struct CompletionArguments {
    /// Shell
    shell: Shell,
}

fn completion(arguments: &CompletionArguments, mut command: Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut command, "starling", &mut script);
    Ok(write_stdout(&String::from_utf8_lossy(&script))?)
}

/// Prints one manual page with a section for each command.
fn man(mut command: Command) -> Result<(), Failure> {
    let mut page = Vec::new();
    command.build();
    clap_mangen::Man::new(command.clone()).render(&mut page)?;
    render_subcommands(&command, &mut page)?;
    Ok(write_stdout(&String::from_utf8_lossy(&page))?)
}

fn render_subcommands(command: &Command, page: &mut Vec<u8>) -> std::io::Result<()> {
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help") {
        let sections = clap_mangen::Man::new(verb.clone());
        sections.render_name_section(page)?;
        sections.render_synopsis_section(page)?;
        sections.render_options_section(page)?;

        render_subcommands(verb, page)?;
    }

    Ok(())
}

fn version(format: Format) -> Result<(), Failure> {
    let version = env!("CARGO_PKG_VERSION");
    match format {
        Format::Json | Format::Yaml => print_document(format, &json!({ "name": "starling", "version": version })),
        Format::Name => Ok(write_stdout(&format!("{version}\n"))?),
        Format::Table | Format::Wide => Ok(write_stdout(&format!("starling {version}\n"))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let command = Cli::command();
        let mut visible: Vec<_> =
            command.get_subcommands().filter(|verb| !verb.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = help::GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    fn message(line: &str) -> String {
        matches_of(&line.split(' ').collect::<Vec<_>>()).unwrap_err().to_string()
    }

    #[test]
    fn help_of_a_command_has_its_own_options_and_a_summary_of_the_global_ones() {
        for line in
            ["starling members -h", "starling members --help", "starling help members", "starling token create -h"]
        {
            let text = message(line);
            let (own, global) = text.split_once("Global options").unwrap();

            assert!(own.contains("--watch") || own.contains("--ephemeral"), "{text}");
            assert!(!own.contains("--admin") && global.contains("--admin") && text.lines().count() < 45, "{text}");
        }
    }

    #[test]
    fn synonym_of_a_command_suggests_it() {
        assert!(message("starling leave").contains("'force-leave'"));
        assert!(message("starling renew").contains("'identity --renew'"));
        assert!(!message("starling token remove").contains("force-leave"));
    }

    #[test]
    fn every_form_of_help_shows_the_groups() {
        for line in ["starling", "starling -h", "starling --help", "starling help"] {
            let text = message(line);

            for part in ["Usage: starling", "\nObserve traffic:\n  stat ", "Print the version", "--admin", "Exit codes"]
            {
                assert!(text.contains(part), "`{line}` lacks {part:?}:\n{text}");
            }
            assert!(!text.contains("webhook"), "{text}");
        }
    }

    #[test]
    fn hidden_commands_are_still_parsed() {
        for line in ["starling cni", "starling webhook", "starling k8s gateway", "starling k8s node --node-name a"] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn every_command_is_documented() {
        let guide = include_str!("../../../docs/reference/cli.md");
        for verb in Cli::command().get_subcommands().filter(|verb| verb.get_name() != "demo-service") {
            assert!(
                guide.contains(&format!("`starling {}", verb.get_name())),
                "docs/reference/cli.md lacks {}",
                verb.get_name()
            );
        }
    }
}
