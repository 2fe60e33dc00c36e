//! `starling plan --label`: the effect of labelling a Kubernetes namespace.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use starling_apply::{offered_ports, store_with_trials};
use starling_kubernetes::preview::{MeshFacts, PortPreview};
use starling_policy::Policies;
use starling_proto::ServiceName;

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, print_document, sanitize, write_stdout};

const LISTING: Listing<PortPreview> = Listing {
    columns: &[
        column("SERVICE", |call| call.service.to_string()),
        column("PORT", |call| call.port.to_string()),
        column("PROTOCOL", |call| call.protocol.to_string()),
        column("CALLS", |call| call.path.as_str().to_owned()),
        column("BECAUSE", |call| call.reason.clone()),
    ],
    name: |call| format!("{}:{}", call.service, call.port),
    empty: "the namespace has no Services, and its pods will call none through the mesh",
};

pub(super) async fn run(global: &Global, namespace: &str) -> Result<(), Failure> {
    if global.tunnel.is_none() {
        return Err(Failure::new(Exit::Usage, "--label reads a cluster and one of its agents", "add --kube"));
    }

    let Some(state) = global.cluster.options(global.timeout).cluster_state(namespace).await? else {
        let message = format!("the cluster has no namespace '{}'", sanitize(namespace));
        return Err(Failure::new(Exit::NotFound, message, "`kubectl get namespaces` lists them"));
    };
    if !state.has_node_agents() {
        let hint = "the label adds sidecars to new pods; `starling inject` shows their effect on a manifest";
        return Err(Failure::new(Exit::Failed, "this installation has no node agents", hint));
    }

    let client = global.client();
    let policies = Policies::of_store(&store_with_trials(&client.signed_documents().await?)?);
    let granted = client.identity().await?.services;
    let mut instances = BTreeMap::new();
    let offered = state.offered_services();
    for service in offered_ports::load(&client).await?.services().filter(|service| offered.contains(service)) {
        let endpoints = client.endpoints(service).await.unwrap_or_default();
        instances.insert(
            service.clone(),
            endpoints.into_iter().map(|endpoint| endpoint.instance.to_string()).collect::<Vec<_>>(),
        );
    }

    let preview = state.preview(MeshFacts {
        instances: &|service| instances.get(service).cloned().unwrap_or_default(),
        is_protected: &|service| policies.protects(service, None),
        may_run: &|service: &ServiceName| granted.iter().any(|pattern| pattern.matches(service)),
    });

    if matches!(global.output, Format::Json | Format::Yaml) {
        return print_document(global.output, &preview);
    }
    LISTING.print(global.output, &preview.calls)?;
    if global.output == Format::Name {
        return Ok(());
    }

    let mut text = String::from("\n");
    for attention in &preview.attention {
        let _ = writeln!(text, "attention: {}", sanitize(&attention.found));
        if !attention.hint.is_empty() {
            let _ = writeln!(text, "{}", output::hint_line(output::HINT_INDENT, &attention.hint));
        }
    }
    if preview.attention.is_empty() {
        text.push_str("nothing needs attention\n");
    }
    Ok(write_stdout(&text)?)
}
