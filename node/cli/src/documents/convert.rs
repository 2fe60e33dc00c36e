//! `starling convert`: prints authorization policies of Istio or Linkerd, and routes of Linkerd, as documents.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use starling_manifest::{API_VERSION, LinkerdRoute, Metadata, Node, read_yaml};
use starling_policy::KIND;
use starling_policy::convert::{Conversion, Converted, Effect, PolicySpec, convert};

use crate::failure::{Exit, Failure};
use crate::output::{sanitize, write_stdout};

/// First line of the output of `starling convert`.
const CONVERT_HEADER: &str =
    "# Service accounts and app labels became services of the same name, with one port each. Check that they match.\n";

#[derive(Debug, Args)]
pub(crate) struct ConvertArguments {
    /// File with documents in YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE", value_parser = crate::args::path())]
    file: PathBuf,
}

pub(crate) fn convert_file(arguments: &ConvertArguments) -> Result<(), Failure> {
    let manifests: Vec<Value> = read_yaml(&arguments.file)?.iter().map(Node::to_value).collect();
    let routes: Vec<_> = manifests.iter().flat_map(LinkerdRoute::all_in).collect();
    let mut conversion = convert(&manifests);

    // The conversion of policies notes these routes as ignored.
    conversion
        .notes
        .retain(|note| note.effect != Effect::None || routes.iter().all(|route| route.name() != note.original));
    for note in &conversion.notes {
        eprintln!("{}", sanitize(&note.to_string()));
    }

    let converted: Vec<_> = routes.iter().filter_map(convert_route).collect();
    let mut parts = Vec::new();
    if !conversion.documents.is_empty() {
        parts.push(conversion_yaml(&conversion)?);
    }
    if !converted.is_empty() {
        parts.push(serde_saphyr::to_string_multiple(&converted).map_err(anyhow::Error::from)?);
    }

    if parts.is_empty() {
        eprintln!("no policy was converted");
    }
    write_stdout(&parts.join("---\n"))?;

    if conversion.is_incomplete() {
        let hint = "write them by hand: without a document, their services are open to all by default";
        return Err(Failure::new(Exit::Failed, "some policies were not converted", hint));
    }
    if converted.len() < routes.len() {
        return Err(Failure::new(Exit::Failed, "some routes were not converted", "write them by hand"));
    }
    Ok(())
}

/// Names the parts without a counterpart on stderr.
fn convert_route(route: &LinkerdRoute) -> Option<Value> {
    let note = |text: String| eprintln!("{}", sanitize(&format!("{}: {text}", route.name())));
    for key in route.dropped_annotations() {
        note(format!("metadata.annotations.{key}: left out; write timeouts and retry in the rules"));
    }

    route.convert().map_err(|problem| note(format!("{}: {}; not converted", problem.place, problem.message))).ok()
}

/// A document with its fields in the order of the reference.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConvertedDocument<'c> {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata,
    spec: &'c PolicySpec,
}

fn conversion_yaml(conversion: &Conversion) -> Result<String, Failure> {
    let documents = conversion.documents.iter().map(|Converted { namespace, name, spec }| {
        let metadata = Metadata { name: name.clone(), namespace: namespace.clone() };
        ConvertedDocument { api_version: API_VERSION, kind: KIND, metadata, spec }
    });
    let text = serde_saphyr::to_string_multiple(&documents.collect::<Vec<_>>()).map_err(anyhow::Error::from)?;
    // Repeat the warnings in the file, for the person who applies it.
    let missing = conversion.notes.iter().filter(|note| note.effect == Effect::NotConverted);
    let missing: String = missing.map(|note| ["# ", &sanitize(&note.to_string()), "\n"].concat()).collect();
    Ok(format!("{CONVERT_HEADER}{missing}{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::file::read;

    /// Output of `kubectl get -o yaml`, with Windows line ends and a byte order mark.
    const LISTED: &str = "\u{feff}apiVersion: v1
items:
- apiVersion: security.istio.io/v1
  kind: AuthorizationPolicy
  metadata: { name: orders, namespace: shop, resourceVersion: \"7\", managedFields: [{ manager: kubectl }] }
  spec:
    selector: { matchLabels: { app: orders } }
    rules:
    - from: [{ source: { principals: [\"*\"] } }]
      to: [{ operation: { paths: [\"*.js\", \"/items/*\"], methods: [\"GET\"] } }]
- apiVersion: security.istio.io/v1
  kind: AuthorizationPolicy
  metadata: { name: ports, namespace: shop }
  spec: { action: DENY, rules: [{ to: [{ operation: { ports: [\"8080\"] } }] }] }
kind: List
metadata: { resourceVersion: \"\" }
---
# an empty document
---
";

    #[test]
    fn converted_output_can_be_applied() {
        let dir = tempfile::tempdir().unwrap();
        let input = dir.path().join("istio.yaml");
        let output = dir.path().join("starling.yaml");
        std::fs::write(&input, LISTED.replace('\n', "\r\n")).unwrap();
        let manifests: Vec<Value> = read_yaml(&input).unwrap().iter().map(Node::to_value).collect();
        let conversion = convert(&manifests);
        assert_eq!((conversion.notes.len(), conversion.documents.len()), (1, 1), "{conversion:?}");
        let text = conversion_yaml(&conversion).unwrap();
        assert!(text.contains("\n# AuthorizationPolicy shop/ports: spec.rules[0].to[0].operation.ports: "), "{text}");
        std::fs::write(&output, text).unwrap();
        let applied = read(&[output]).unwrap();
        assert_eq!(applied[0].spec, serde_json::to_value(&conversion.documents[0].spec).unwrap());
    }
}
