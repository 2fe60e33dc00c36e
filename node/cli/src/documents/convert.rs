//! `starling convert`: prints authorization policies of Istio or Linkerd as documents.

use serde::Serialize;
use serde_json::Value;
use starling_manifest::{API_VERSION, Metadata, Node, read_yaml};
use starling_policy::KIND;
use starling_policy::convert::{Conversion, Converted, Effect, PolicySpec, convert};

use crate::documents::file::FileArguments;
use crate::failure::{Exit, Failure};
use crate::output::{sanitize, write_stdout};

/// First line of the output of `starling convert`.
const CONVERT_HEADER: &str =
    "# Service accounts and app labels became services of the same name, with one port each. Check that they match.\n";

pub(crate) fn convert_file(arguments: &FileArguments) -> Result<(), Failure> {
    let manifests: Vec<Value> = read_yaml(&arguments.file)?.iter().map(Node::to_value).collect();
    let conversion = convert(&manifests);
    for note in &conversion.notes {
        eprintln!("{}", sanitize(&note.to_string()));
    }
    if conversion.documents.is_empty() {
        eprintln!("no policy was converted");
    } else {
        write_stdout(&conversion_yaml(&conversion)?)?;
    }
    if conversion.is_incomplete() {
        let hint = "write them by hand: without a document, their services are open to all by default";
        return Err(Failure::new(Exit::Failed, "some policies were not converted", hint));
    }
    Ok(())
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
        let (input, output) = (dir.path().join("istio.yaml"), dir.path().join("starling.yaml"));
        std::fs::write(&input, LISTED.replace('\n', "\r\n")).unwrap();
        let manifests: Vec<Value> = read_yaml(&input).unwrap().iter().map(Node::to_value).collect();
        let conversion = convert(&manifests);
        assert_eq!((conversion.notes.len(), conversion.documents.len()), (1, 1), "{conversion:?}");
        let text = conversion_yaml(&conversion).unwrap();
        assert!(text.contains("\n# AuthorizationPolicy shop/ports: spec.rules[0].to[0].operation.ports: "), "{text}");
        std::fs::write(&output, text).unwrap();
        let applied = read(&output).unwrap();
        assert_eq!(applied[0].spec, serde_json::to_value(&conversion.documents[0].spec).unwrap());
    }
}
