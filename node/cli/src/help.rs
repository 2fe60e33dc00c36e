//! The help. The top level lists the commands by task, because clap has only one heading for all subcommands. It alone
//! describes the global options.

use std::fmt::Write as _;

use clap::Command;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Headings with their commands. Every visible command is in exactly one group.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["demo", "init", "join", "ca", "token", "agent"]),
    ("Run a node", &["validate", "reload", "register", "deregister", "drain", "capture", "containers"]),
    ("Inspect the mesh", &["status", "check", "members", "services", "endpoints", "links", "why", "identity"]),
    ("Observe traffic", &["stat", "top", "edges", "events", "tap", "logs", "trace", "usage", "dashboard"]),
    (
        "Change policies, routes, quotas and homes",
        &["get", "diff", "plan", "apply", "split", "home", "confirm", "undo", "delete", "history", "policy", "convert"],
    ),
    ("Manage members and keys", &["admin", "keyring", "revoke", "unrevoke", "force-leave"]),
    ("Test resilience", &["chaos"]),
    ("Connect Kubernetes", &["k8s", "inject"]),
    ("Other", &["completion", "man", "version"]),
];

/// Ends the help of each command.
const GLOBAL_OPTIONS: &str = "Global options, which `starling help` describes:
  -o table|wide|json|yaml|name, --admin PATH|ssh://HOST, --kube, --remote NODE, --key FILE, --timeout TIME";

/// Words that users try as commands, and the command for each.
const SYNONYMS: &[(&[&str], &str)] = &[
    (&["leave", "remove", "forget"], "force-leave"),
    (&["renew"], "identity --renew"),
    (&["rotate"], "keyring rotate"),
];

/// Prepares a command for printing its help, or that of a subcommand.
pub(super) fn for_display(command: Command) -> Command {
    let mut command = grouped(command);
    // This copies the global options to all subcommands.
    command.build();
    command.mut_subcommands(without_global_options)
}

fn without_global_options(command: Command) -> Command {
    let command = command.mut_args(|option| if option.is_global_set() { option.hide(true) } else { option });
    command.mut_subcommands(without_global_options).after_help(GLOBAL_OPTIONS)
}

/// Replaces the similar words that clap suggests for an unknown command, if its meaning is known.
pub(super) fn suggest_synonym(error: &mut Error) {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let is_top_level =
        error.get(ContextKind::Usage).is_some_and(|usage| usage.to_string().contains("starling [OPTIONS]"));
    let synonym = SYNONYMS.iter().find(|(words, _)| words.contains(&word.as_str()));

    if let Some((_, command)) = synonym
        && is_top_level
        && error.kind() == ErrorKind::InvalidSubcommand
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*command).to_owned()));
    }
}

/// Replaces the list of commands in the help with [`GROUPS`]. The descriptions come from `command`.
fn grouped(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for verb in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = verb.get_about().map_or_default(ToString::to_string);
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", verb.get_name());
        }
    }

    template.push_str("\n`starling help COMMAND` describes a command.\n");
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
