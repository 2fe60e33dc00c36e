//! The options with which a command uses an agent of a Kubernetes cluster, instead of the one of this host.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use starling_kubernetes::access::AccessOptions;

const HEADING: &str = "Kubernetes options";
const IDS: [&str; 5] = ["kube", "kubeconfig", "context", "kube_namespace", "kube_node"];

#[derive(Debug, Clone, Args)]
pub(super) struct ClusterArguments {
    /// Use an agent of the cluster in your kubeconfig, not that of this host; the flags below imply it
    #[arg(long, global = true, help_heading = HEADING, env = "STARLING_KUBE", value_parser = switch)]
    kube: bool,
    /// Kubeconfig [default: the files in KUBECONFIG, or ~/.kube/config]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", value_parser = crate::args::path())]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: the current one]
    #[arg(long, alias = "kube-context", global = true, help_heading = HEADING, env = "STARLING_KUBE_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Namespace of the Helm release, or of pods with a sidecar
    #[arg(long, global = true, help_heading = HEADING, env = "STARLING_KUBE_NAMESPACE", value_name = "NAME", default_value = "starling", value_parser = namespace)]
    kube_namespace: String,
    /// Use the agent of this Kubernetes node, or in this pod [default: any ready one]
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    kube_node: Option<String>,
}

impl ClusterArguments {
    /// Whether the user has asked for a cluster. A flag outranks a variable, and `STARLING_ADMIN` outranks `STARLING_KUBE`.
    pub(super) fn is_chosen(&self, matches: &ArgMatches) -> Result<bool, String> {
        let flag = IDS.into_iter().find(|id| matches.value_source(id) == Some(ValueSource::CommandLine));

        match (flag, matches.value_source("admin")) {
            (Some(flag), Some(ValueSource::CommandLine)) => {
                Err(format!("--admin and --{} name different agents; leave one out", flag.replace('_', "-")))
            }
            (Some(_), _) => Ok(true),
            (None, admin) => Ok(self.kube && admin == Some(ValueSource::DefaultValue)),
        }
    }

    pub(super) fn options(&self, timeout: Duration) -> AccessOptions {
        AccessOptions {
            kubeconfig: self.kubeconfig.clone(),
            context: self.context.clone(),
            namespace: self.kube_namespace.clone(),
            node: self.kube_node.clone(),
            timeout,
        }
    }
}

fn switch(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "" | "0" | "false" | "no" | "off" => Ok(false),
        _ => Err("set STARLING_KUBE to 1 or 0; STARLING_KUBE_CONTEXT names a context"),
    }
}

fn namespace(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || !text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-')) {
        return Err("a namespace has lowercase letters, digits and '-'");
    }
    Ok(text.to_owned())
}
