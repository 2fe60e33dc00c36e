//! The host names under which clients outside the mesh reach a service.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The endpoint label with the [`PublicNames`] that an instance claims for its service.
pub const PUBLIC_LABEL: &str = "starling.mesh/public";
/// Maximum size of a list, so that it fits into a label.
const MAX_BYTES: usize = 180;

/// One or more host names, in lower case. As text, commas separate them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicNames(BTreeSet<String>);

/// Why a text is not a list of public names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublicNameError {
    /// No certificate authority would issue a certificate for it by HTTP.
    #[error("'{0}' is not a public host name; write one such as shop.example.com, without scheme, port or *")]
    Invalid(String),
    /// The list exceeds its size limit.
    #[error("the names have more than {MAX_BYTES} bytes")]
    TooLong,
}

/// Whether this is a name in lower case with at least two labels, and not an IP address.
#[must_use]
pub fn is_public_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    let has_domain = name.rsplit_once('.').is_some_and(|(_, top)| top.starts_with(char::is_alphabetic));
    has_domain && name.len() <= MAX_BYTES && name.split('.').all(is_label)
}

impl FromStr for PublicNames {
    type Err = PublicNameError;

    fn from_str(text: &str) -> Result<Self, PublicNameError> {
        if text.len() > MAX_BYTES {
            return Err(PublicNameError::TooLong);
        }

        let read = |text: &str| {
            let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
            if is_public_name(&name) {
                Ok(name)
            } else {
                Err(PublicNameError::Invalid(text.escape_debug().to_string()))
            }
        };
        text.split(',').map(str::trim).map(read).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for PublicNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(String::as_str).collect::<Vec<_>>().join(","))
    }
}

impl IntoIterator for PublicNames {
    type Item = String;
    type IntoIter = <BTreeSet<String> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized() {
        let names: PublicNames = "WWW.Example.com., example.com,example.com".parse().unwrap();
        assert_eq!(names.to_string(), "example.com,www.example.com");
    }

    #[test]
    fn only_host_names_are_accepted() {
        for text in ["", "shop", "*.a.com", "https://a.com", "a.com:443", "10.0.0.1", "a_b.com", "../a.com", "a.com,"] {
            assert!(matches!(text.parse::<PublicNames>(), Err(PublicNameError::Invalid(_))), "{text}");
        }
        assert_eq!("a.com,".repeat(31).parse::<PublicNames>(), Err(PublicNameError::TooLong));
    }
}
