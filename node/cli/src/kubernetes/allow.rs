//! `starling k8s allow`: makes the keys of a cluster's controller editors of their namespaces.

use clap::Args;
use serde_json::json;
use starling_apply::managed::administrator_name;
use starling_documents::{Administrator, PublicKey, Role};
use starling_kubernetes::controller::Keys;
use starling_proto::{Finding, ServiceName};

use crate::admin::OwnerArguments;
use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Namespace whose resources take effect in the whole mesh; it need not exist yet
    #[arg(value_name = "NAMESPACE", required = true, value_parser = namespace)]
    namespaces: Vec<String>,
    /// Let their routes send all callers to backends in this namespace; repeatable
    #[arg(long = "backend-namespace", value_name = "NS", value_parser = namespace)]
    backend_namespaces: Vec<String>,
    /// Key of the namespace, from the status of one of its resources [default: ask the cluster in your kubeconfig]
    #[arg(long, value_name = "KEY")]
    public_key: Option<PublicKey>,
    #[command(flatten)]
    owner: OwnerArguments,
}

fn namespace(text: &str) -> Result<String, &'static str> {
    match ServiceName::try_new(text, "any") {
        Ok(service) if service.namespace() == text => Ok(text.to_owned()),
        _ => Err("a namespace has lowercase letters, digits and '-'; separate several with spaces"),
    }
}

pub(super) async fn run(global: &Global, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { namespaces, backend_namespaces, public_key, owner } = arguments;
    let keys = match public_key {
        Some(key) if namespaces.len() == 1 => vec![key],
        Some(_) => {
            return Err(Failure::new(
                Exit::Usage,
                "each namespace has its own key",
                "name one namespace with --public-key",
            ));
        }
        None => read_keys(global, &namespaces).await?,
    };

    let mut rights = Vec::new();
    let mut names = Vec::new();
    for (namespace, &key) in namespaces.iter().zip(&keys) {
        let name = administrator_name(namespace, key);
        for granted in [namespace].into_iter().chain(&backend_namespaces) {
            rights.push(Administrator {
                name: name.clone(),
                key,
                role: Role::Editor,
                namespaces: vec![granted.clone()],
            });
        }
        names.push(name);
    }

    let change = owner.change(global, |spec| {
        for right in rights {
            if !spec.administrators.contains(&right) {
                spec.administrators.push(right);
            }
        }
        Ok(())
    });
    let change = change.await?;
    let published = owner.publish_change(global, &change).await?;

    for other in change.store.mesh().iter().flat_map(|mesh| &mesh.spec.administrators) {
        let is_shared = |namespace: &String| {
            other.namespaces.contains(namespace) && other.name == administrator_name(namespace, other.key)
        };
        if !keys.contains(&other.key) && namespaces.iter().any(is_shared) {
            let message = format!("another cluster also signs for this namespace, as {}", other.name);
            let hint = format!("if that cluster is gone, run `starling admin remove {} --dir CA`", other.name);
            output::report(&Finding::warning(message).with_hint(hint));
        }
    }

    let rows = names.iter().map(|name| ("added", name.clone())).collect();
    published.report(global, &names.join("\n"), "added", json!({ "added": names }), rows)
}

async fn read_keys(global: &Global, namespaces: &[String]) -> Result<Vec<PublicKey>, Failure> {
    let cluster = global.cluster.options(global.timeout);
    let hint = "or pass --public-key, which the status of each resource in the namespace shows";
    let Some(secret) = cluster.secret(Keys::SECRET, hint).await? else {
        let message = format!("the namespace {} has no Secret {}", cluster.namespace, Keys::SECRET);
        let hint = "the chart's controller creates it when it starts; --kube-namespace names another namespace";
        return Err(Failure::new(Exit::NotFound, message, hint));
    };

    let keys = Keys::of_secret(&secret)?;
    Ok(namespaces.iter().map(|namespace| keys.public_key(namespace)).collect())
}
