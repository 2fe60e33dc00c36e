//! The document `MeshLink`: one owner's half of a link between two meshes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::Deserialize;
use serde_json::Value;
use starling_proto::{
    Finding, LinkName, LinkNameError, MAX_OFFERS, Seed, ServiceName, ServicePattern, ServicePatterns, glob,
};

use crate::{Document, DocumentName, Hash, Store, read_spec, shown};

/// Kind of the document. It has no namespace, so only the owner signs it.
pub const LINK_KIND: &str = "MeshLink";

/// Maximum number of entries in `gateways`, and in `dial`.
const MAX_GATEWAYS: usize = 16;
/// Maximum number of entries in `from`.
const MAX_CALLERS: usize = 255;

/// A valid `MeshLink`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshLink {
    /// This mesh's name for the other one.
    pub name: LinkName,
    /// The fingerprint of the other mesh.
    pub fingerprint: Hash,
    /// Names of this mesh's gateways, in which `*` matches any characters.
    pub gateways: Vec<String>,
    /// Addresses of the other mesh's gateways. If the list is empty, those gateways must dial this mesh.
    pub dial: Vec<Seed>,
    /// Services of this mesh, each with the foreign callers that may use it.
    pub exports: BTreeMap<ServiceName, Vec<ServicePattern>>,
    /// Services of the other mesh, each with its local name.
    pub imports: BTreeMap<ServiceName, ServiceName>,
}

/// Why a link does not carry a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum LinkDenial {
    #[error("{0} is not exported")]
    NotExported(ServiceName),
    #[error("{0} is not imported")]
    NotImported(ServiceName),
    #[error("the export of {service} does not list the caller {caller}")]
    Caller { service: ServiceName, caller: ServiceName },
    #[error("the caller has no name in the exporting mesh: {0}")]
    Name(#[from] LinkNameError),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LinkSpec {
    fingerprint: String,
    gateways: Vec<String>,
    #[serde(default)]
    dial: Vec<String>,
    #[serde(default)]
    exports: Vec<ExportSpec>,
    #[serde(default)]
    imports: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportSpec {
    service: String,
    from: Vec<String>,
}

impl MeshLink {
    /// Validates a link. Unknown keys are errors, because a later version may restrict a link with them.
    pub fn read(document: &DocumentName, spec: &Value) -> Result<Self, Finding> {
        if !document.namespace.is_empty() {
            return Err(Finding::error_at("metadata.namespace", "a link has no namespace", "remove the key"));
        }
        let name: LinkName = parse("metadata.name", &document.name, "")?;
        let spec: LinkSpec = read_spec(spec).map_err(|mut problems| problems.swap_remove(0))?;

        let hint = "`starling identity --fingerprint` prints it in the other mesh";
        let fingerprint = parse("spec.fingerprint", spec.fingerprint.trim(), hint)?;
        if spec.gateways.is_empty() {
            return Err(Finding::error_at(
                "spec.gateways",
                "the list is empty",
                "name nodes of this mesh, such as \"gw-*\"",
            ));
        }

        let mut exported = BTreeSet::new();
        let read_export = |key: &str, export: &ExportSpec| {
            let service: ServiceName = parse(&format!("{key}.service"), &export.service, "")?;
            if !exported.insert(service.clone()) {
                return Err(Finding::error_at(
                    key,
                    format!("{service} is exported twice"),
                    "list all its callers in one from",
                ));
            }

            let key = format!("{key}.from");
            if export.from.is_empty() {
                return Err(Finding::error_at(
                    key,
                    "the list is empty",
                    "name callers of the other mesh, or write \"*/*\"",
                ));
            }
            Ok((service, list(&key, &export.from, MAX_CALLERS, |key, caller| read_caller(&name, key, caller))?))
        };
        let read_import = |key: &str, text: &String| {
            let foreign: ServiceName = parse(key, text, "")?;
            Ok((foreign.clone(), localize(&name, key, &foreign)?))
        };

        Ok(Self {
            fingerprint,
            gateways: list("spec.gateways", &spec.gateways, MAX_GATEWAYS, |key, text| read_gateway(key, text))?,
            dial: list("spec.dial", &spec.dial, MAX_GATEWAYS, |key, text| read_address(key, text))?,
            exports: list("spec.exports", &spec.exports, MAX_OFFERS, read_export)?,
            imports: list("spec.imports", &spec.imports, MAX_OFFERS, read_import)?,
            name,
        })
    }

    /// The links of a store, each with its document. Links with a namespace are ignored, because any editor can sign them.
    pub fn all(store: &Store) -> impl Iterator<Item = (&Document, Result<Self, Finding>)> {
        let documents = store.effective_of(LINK_KIND).map(|found| found.document);
        documents.filter(|document| document.name().namespace.is_empty()).map(|document| {
            let spec = serde_json::from_slice(document.body().unwrap_or_default()).unwrap_or_default();
            (document, Self::read(document.name(), &spec))
        })
    }

    /// Whether `gateways` lists this node.
    pub fn lists_gateway(&self, node: &str) -> bool {
        self.gateways.iter().any(|pattern| glob(pattern.as_bytes(), node.as_bytes()))
    }

    /// Whether a node is listed, and its certificate covers the link's namespaces. The name alone is not enough,
    /// because whoever creates a pod chooses part of its node name.
    pub fn is_gateway(&self, node: &str, certified: &ServicePatterns) -> bool {
        self.lists_gateway(node) && certified.covers(&self.name.pattern())
    }

    /// Applies `exports` to a call of the other mesh, and returns the caller's local name. No wildcard matches an unidentified caller.
    pub fn admit(&self, caller: Option<&ServiceName>, service: &ServiceName) -> Result<ServiceName, LinkDenial> {
        let allowed = self.exports.get(service).ok_or_else(|| LinkDenial::NotExported(service.clone()))?;

        let unknown: ServiceName = "unknown".parse().expect("a valid name");
        let caller = caller.unwrap_or(&unknown);
        let is_listed = if *caller == unknown {
            allowed.contains(&caller.into())
        } else {
            allowed.iter().any(|pattern| pattern.matches(caller))
        };
        if !is_listed {
            return Err(LinkDenial::Caller { service: service.clone(), caller: caller.clone() });
        }

        Ok(self.name.localize(caller)?)
    }

    /// Like [`Self::admit`], but the other mesh's document must list the service too.
    pub fn admit_from(
        &self,
        importer: &Self,
        caller: Option<&ServiceName>,
        service: &ServiceName,
    ) -> Result<ServiceName, LinkDenial> {
        if !importer.imports.contains_key(service) {
            return Err(LinkDenial::NotImported(service.clone()));
        }
        self.admit(caller, service)
    }
}

fn parse<T: FromStr<Err: Display>>(key: &str, text: &str, hint: &str) -> Result<T, Finding> {
    text.parse().map_err(|error: T::Err| Finding::error_at(key, error.to_string(), hint))
}

/// Reads a list of at most `limit` entries. `read` gets each entry with its key path, such as `spec.dial[0]`.
fn list<S, T, C: FromIterator<T>>(
    key: &str,
    entries: &[S],
    limit: usize,
    mut read: impl FnMut(&str, &S) -> Result<T, Finding>,
) -> Result<C, Finding> {
    if entries.len() > limit {
        return Err(Finding::error_at(key, format!("it has {} entries; the limit is {limit}", entries.len()), ""));
    }
    entries.iter().enumerate().map(|(index, entry)| read(&format!("{key}[{index}]"), entry)).collect()
}

fn localize(link: &LinkName, key: &str, foreign: &ServiceName) -> Result<ServiceName, Finding> {
    if let Some(meant) = link.foreign_name(foreign) {
        return Err(Finding::error_at(
            key,
            format!("{foreign} is a name in this mesh"),
            format!("write the other mesh's name, {meant}"),
        ));
    }
    link.localize(foreign).map_err(|error| Finding::error_at(key, error.to_string(), "give the link a shorter name"))
}

fn read_caller(link: &LinkName, key: &str, text: &str) -> Result<ServicePattern, Finding> {
    let pattern: ServicePattern = parse(key, text, "write NAME.NAMESPACE, or a pattern such as \"shop/*\"")?;
    if let Some(caller) = pattern.service() {
        localize(link, key, &caller)?;
    }
    Ok(pattern)
}

fn read_gateway(key: &str, text: &str) -> Result<String, Finding> {
    if is_host_name(&text.replace('*', "a")) {
        return Ok(text.to_owned());
    }
    Err(Finding::error_at(key, format!("{} is not a node name", shown(text)), "`starling members` lists all"))
}

fn read_address(key: &str, text: &str) -> Result<Seed, Finding> {
    let address =
        text.parse().ok().filter(|address: &SocketAddr| address.port() != 0 && !address.ip().is_unspecified());
    address.map(Seed::Addr).or_else(|| dns_address(text)).ok_or_else(|| {
        Finding::error_at(
            key,
            format!("{} is not an address", shown(text)),
            "write HOST:PORT, with the gateway's mesh.link_port",
        )
    })
}

/// Parses `HOST:PORT` or `dns:HOST:PORT`.
fn dns_address(text: &str) -> Option<Seed> {
    let (name, port) = text.rsplit_once(':')?;
    let name = name.strip_prefix("dns:").unwrap_or(name);
    let port = port.parse().ok().filter(|port| *port != 0)?;
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (is_host_name(name) && !is_numeric).then(|| Seed::Dns { name: name.to_owned(), port })
}

fn is_host_name(text: &str) -> bool {
    !text.is_empty() && crate::check_name(text).is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(keys: &Value) -> Result<MeshLink, Finding> {
        let mut spec = json!({ "fingerprint": "ab".repeat(32), "gateways": ["gw-*"] });
        spec.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        MeshLink::read(&DocumentName::cluster_wide(LINK_KIND, "east"), &spec)
    }

    fn admit(from: &str, caller: Option<&str>, service: &str) -> Option<String> {
        let link = read(&json!({ "exports": [{ "service": "orders.shop", "from": [from] }] })).unwrap();
        let caller = caller.map(|caller| caller.parse().unwrap());
        link.admit(caller.as_ref(), &service.parse().unwrap()).ok().map(|local| local.to_string())
    }

    #[test]
    fn export_admits_only_its_callers_under_their_local_names() {
        assert_eq!(admit("front.shop", Some("front.shop"), "orders.shop").unwrap(), "front.shop-at-east");
        assert_eq!(admit("shop/*", Some("cart.shop"), "orders.shop").unwrap(), "cart.shop-at-east");
        assert_eq!(admit("front.shop", Some("front"), "orders.shop"), None);
        assert_eq!(admit("*/*", Some("front.shop"), "billing.shop"), None);
    }

    #[test]
    fn unidentified_caller_must_be_listed_literally() {
        assert_eq!(admit("*/*", None, "orders.shop"), None);
        assert_eq!(admit("*/*", Some("unknown"), "orders.shop"), None);
        assert_eq!(admit("unknown", None, "orders.shop").unwrap(), "unknown.default-at-east");
    }

    #[test]
    fn gateway_needs_its_name_and_a_certificate_for_the_link() {
        let link = read(&json!({})).unwrap();
        let is_gateway = |node, pattern: &str| link.is_gateway(node, &vec![pattern.parse().unwrap()].into());

        assert!(is_gateway("gw-1", "*/*") && is_gateway("gw-1", "*-at-east/*"));
        assert!(!is_gateway("web-1", "*/*") && !is_gateway("gw-1.shop.pod", "shop/*"));
    }

    #[test]
    fn invalid_value_is_reported_with_its_key() {
        let export = json!({ "service": "orders", "from": ["web"] });
        for (keys, key) in [
            (json!({ "fingerprint": "ab" }), "spec.fingerprint"),
            (json!({ "gateways": [] }), "spec.gateways"),
            (json!({ "gateways": ["a b"] }), "spec.gateways[0]"),
            (json!({ "dial": ["gw.example:7948", "[fd00::1]:7948", "gw.example"] }), "spec.dial[2]"),
            (json!({ "dial": ["10.0.0.256:7948"] }), "spec.dial[0]"),
            (json!({ "exports": [export, export] }), "spec.exports[1]"),
            (json!({ "exports": [{ "service": "orders", "from": [] }] }), "spec.exports[0].from"),
            (json!({ "imports": ["*"] }), "spec.imports[0]"),
            (json!({ "imports": ["orders.shop-at-east"] }), "spec.imports[0]"),
            (json!({ "imports": [format!("orders.{}", "n".repeat(56))] }), "spec.imports[0]"),
            (json!({ "imports": vec!["orders"; 256] }), "spec.imports"),
            (json!({ "import": [] }), "spec.import"),
        ] {
            assert_eq!(read(&keys).unwrap_err().place, key);
        }
    }
}
