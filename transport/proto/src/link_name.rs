//! The name of a link to another mesh, and the local names of that mesh's services: `NAME.NAMESPACE-at-LINK`.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::macros::text_type;
use crate::{ServiceName, ServicePattern};

/// The label of an imported instance. Its value is the name of the link.
pub const LINK_LABEL: &str = "starling.mesh/link";

const SEPARATOR: &str = "-at-";
const MAX_LENGTH: usize = 32;

/// This mesh's name for a linked mesh. It has no hyphen, so two foreign names never map to one local name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct LinkName(Arc<str>);

/// Why a link or a foreign service has no valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum LinkNameError {
    #[error("a link name has 1 to {MAX_LENGTH} lowercase letters and digits")]
    Invalid,
    #[error("the namespace {0} has more than 63 characters")]
    NamespaceTooLong(String),
}

impl LinkName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The local name of a service or caller of the linked mesh.
    pub fn localize(&self, foreign: &ServiceName) -> Result<ServiceName, LinkNameError> {
        let namespace = format!("{}{SEPARATOR}{self}", foreign.namespace());
        ServiceName::try_new(&namespace, foreign.name()).map_err(|_| LinkNameError::NamespaceTooLong(namespace))
    }

    /// The reverse of [`Self::localize`]; `None` for a name outside the link's namespaces.
    pub fn foreign_name(&self, local: &ServiceName) -> Option<ServiceName> {
        let namespace = local.namespace().strip_suffix(self.as_str())?.strip_suffix(SEPARATOR)?;
        ServiceName::try_new(namespace, local.name()).ok()
    }

    /// The pattern of all its local names.
    pub fn pattern(&self) -> ServicePattern {
        format!("*{SEPARATOR}{self}/*").parse().expect("a link name is a short DNS label")
    }

    /// The `LINK` part of a namespace of the form `NAMESPACE-at-LINK`. The caller must check that this link exists:
    /// otherwise a name such as `work-at-home` is an ordinary namespace.
    pub fn in_namespace(namespace: &str) -> Option<&str> {
        namespace.rsplit_once(SEPARATOR).map(|(_, link)| link).filter(|link| !link.contains('-'))
    }
}

impl FromStr for LinkName {
    type Err = LinkNameError;

    fn from_str(text: &str) -> Result<Self, LinkNameError> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        if is_plain && (1..=MAX_LENGTH).contains(&text.len()) {
            Ok(Self(text.into()))
        } else {
            Err(LinkNameError::Invalid)
        }
    }
}

impl Borrow<str> for LinkName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_type!(LinkName, LinkNameError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_name_belongs_to_exactly_one_link() {
        let links = ["west", "at", "st"].map(|name| name.parse::<LinkName>().unwrap());

        for foreign in ["orders", "orders.shop", "orders.shop-at-west", "orders.a-at"] {
            let foreign: ServiceName = foreign.parse().unwrap();
            for link in &links {
                let local = link.localize(&foreign).unwrap();
                assert_eq!(LinkName::in_namespace(local.namespace()), Some(link.as_str()));

                for other in &links {
                    assert_eq!(other.foreign_name(&local), (other == link).then(|| foreign.clone()));
                    assert_eq!(other.pattern().matches(&local), other == link);
                }
            }
        }
    }

    #[test]
    fn long_service_name_is_kept_and_overlong_namespace_is_refused() {
        let west: LinkName = "west".parse().unwrap();
        let service = |namespace_length| ServiceName::try_new(&"n".repeat(namespace_length), &"s".repeat(63)).unwrap();

        assert_eq!(west.localize(&service(55)).unwrap().name().len(), 63);
        assert!(matches!(west.localize(&service(56)), Err(LinkNameError::NamespaceTooLong(_))));
    }
}
