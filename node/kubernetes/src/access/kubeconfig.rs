//! Finds and merges the user's kubeconfig files by the rules of kubectl.

use std::env;
use std::path::{Path, PathBuf};

use kube::config::{Kubeconfig, KubeconfigError};
use starling_admin::{TunnelError, TunnelErrorKind};

const FILE_HINT: &str = "name a valid kubeconfig with --kubeconfig FILE or KUBECONFIG";

/// The server and the credentials of one context.
#[derive(Clone)]
pub(super) struct KubeContext {
    pub(super) name: String,
    pub(super) config: kube::Config,
}

impl KubeContext {
    pub(super) fn load(file: Option<PathBuf>, name: Option<String>) -> Result<Self, TunnelError> {
        let files = file.map_or_else(default_files, |file| vec![file]);
        let mut kubeconfig = merge(&files)?;

        let known: Vec<&str> = kubeconfig.contexts.iter().map(|context| context.name.as_str()).collect();
        if known.is_empty() {
            return Err(TunnelErrorKind::Failed.error("the kubeconfig has no context", FILE_HINT));
        }

        let hint = format!("choose one with --context: {}", known.join(", "));
        let Some(name) = name.or(kubeconfig.current_context.take()) else {
            return Err(TunnelErrorKind::Failed.error("the kubeconfig has no current context", hint));
        };
        if !known.contains(&name.as_str()) {
            return Err(TunnelErrorKind::Failed.error(format!("the kubeconfig has no context '{name}'"), hint));
        }

        kubeconfig.current_context = Some(name.clone());
        match kube::Config::try_from(kubeconfig) {
            Ok(config) => Ok(Self { name, config }),
            Err(error) => Err(TunnelErrorKind::Failed.error(format!("context {name}: {error}"), FILE_HINT)),
        }
    }
}

/// Whether this user has a kubeconfig. It is not read.
pub fn has_kubeconfig() -> bool {
    default_files().iter().any(|file| file.is_file())
}

fn default_files() -> Vec<PathBuf> {
    match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).collect(),
        None => vec![env::home_dir().unwrap_or_else(|| "/".into()).join(".kube/config")],
    }
}

/// The first file that sets a value wins. Missing files are skipped, which `Kubeconfig::read` does not do.
fn merge(files: &[PathBuf]) -> Result<Kubeconfig, TunnelError> {
    let present: Vec<_> = files.iter().filter(|file| file.try_exists().unwrap_or(true)).collect();
    if present.is_empty() {
        let names: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
        return Err(TunnelErrorKind::Failed.error(format!("no kubeconfig is at {}", names.join(" or ")), FILE_HINT));
    }

    let mut merged = Kubeconfig::default();
    for file in present {
        let mut next = Kubeconfig::read_from(file).map_err(|error| unreadable(file, &error))?;
        // kubectl writes an empty string if no context is current.
        next.current_context.take_if(|name| name.is_empty());
        merged = merged.merge(next).map_err(|error| unreadable(file, &error))?;
    }
    Ok(merged)
}

fn unreadable(file: &Path, error: &KubeconfigError) -> TunnelError {
    let file = file.display();
    let message = match error {
        // The parser's message quotes the surrounding lines, which may hold a token or a key.
        KubeconfigError::Parse(error) => {
            let line = error.location().map_or_default(|location| format!(":{}", location.line()));
            format!("{file}{line}: invalid YAML, or not the structure of a kubeconfig")
        }
        KubeconfigError::ReadConfig(error, _) => format!("{file}: {error}"),
        error => format!("{file}: {error}"),
    };
    TunnelErrorKind::Failed.error(message, FILE_HINT)
}
