//! The attributes that a limit counts by, and the keys that their values become.

use std::borrow::Cow;
use std::fmt;
use std::hash::Hasher as _;
use std::net::{IpAddr, SocketAddr};

use http::HeaderName;
use siphasher::sip::SipHasher13;
use starling_documents::shown;
use starling_policy::folded;
use starling_proto::header_list::Field;
use starling_proto::path::comparable;
use starling_proto::{HeaderList, header_name, nearest};

/// Key of a limit without `by`.
pub(crate) const ALL: u64 = 0;
/// Key of the requests that have none of the attributes.
pub(crate) const MISSING: u64 = 2;

const BUILT_IN: [&str; 4] = ["caller", "method", "path", "remote_address"];
const MAX_NAME_BYTES: usize = 128;

/// A property of requests. A limit has one counter for each of its values.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Attribute {
    /// The calling service, or else its node.
    Caller,
    /// The HTTP method.
    Method,
    /// The path, without the query.
    Path,
    /// The address of the client.
    RemoteAddress,
    /// A request header, by its name in lower case.
    Header(String),
    /// A key that only the descriptors of gateways have.
    Descriptor(String),
}

impl Attribute {
    /// Returns cause and hint if the text is no attribute.
    pub(crate) fn parse(text: &str) -> Result<Self, (String, String)> {
        let unknown = |hint: String| Err((format!("{} is nothing to count by", shown(text)), hint));
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if text.len() > MAX_NAME_BYTES {
            return unknown(format!("the limit is {MAX_NAME_BYTES} bytes"));
        }

        match text {
            "caller" => return Ok(Self::Caller),
            "method" => return Ok(Self::Method),
            "path" => return Ok(Self::Path),
            "remote_address" => return Ok(Self::RemoteAddress),
            _ => {}
        }
        if let Some(name) = text.strip_prefix("header:") {
            return match HeaderName::try_from(name.trim()) {
                Ok(name) => Ok(Self::Header(name.as_str().to_owned())),
                Err(_) => unknown("write \"header:NAME\"".to_owned()),
            };
        }

        if let Some(meant) = nearest(&text.to_ascii_lowercase(), BUILT_IN) {
            return unknown(format!("did you mean {meant}?"));
        }
        if text.is_empty() || !text.bytes().all(is_word) {
            return unknown(format!("write \"header:NAME\" or one of {}", BUILT_IN.join(", ")));
        }
        Ok(Self::Descriptor(text.to_owned()))
    }

    /// Is this the key of an entry in a descriptor?
    pub(crate) fn is_named(&self, key: &str) -> bool {
        match self {
            Self::Header(name) => key.strip_prefix("header:").is_some_and(|key| key.eq_ignore_ascii_case(name)),
            _ => key == self.name(),
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Caller => BUILT_IN[0],
            Self::Method => BUILT_IN[1],
            Self::Path => BUILT_IN[2],
            Self::RemoteAddress => BUILT_IN[3],
            Self::Header(name) | Self::Descriptor(name) => name,
        }
    }

    /// Would this value have a counter of its own?
    pub(crate) fn accepts(&self, value: &str) -> bool {
        !self.canonical(value.as_bytes()).is_empty()
    }

    /// The canonical form of all spellings of a value. Empty if it is missing or invalid.
    fn canonical<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        let value = value.trim_ascii();
        match self {
            Self::Method => value.to_ascii_uppercase().into(),
            Self::Path if !value.is_empty() => {
                let path = comparable(value);
                path.as_deref().and_then(folded).unwrap_or_default().as_bytes().to_vec().into()
            }
            Self::RemoteAddress => network(value).unwrap_or_default().into(),
            // Servers accept the scheme in any case, and any number of spaces after it.
            Self::Header(name) if name == "authorization" => {
                value.iter().position(u8::is_ascii_whitespace).map_or(value, |end| value[end..].trim_ascii()).into()
            }
            Self::Header(name) if name == "host" => host(value).to_ascii_lowercase().into(),
            _ => value.into(),
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if matches!(self, Self::Header(_)) { "header:" } else { "" }, self.name())
    }
}

/// The host of an authority, without its port and a final dot.
fn host(authority: &[u8]) -> &[u8] {
    let digits = authority.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let host = authority[..authority.len() - digits].strip_suffix(b":").unwrap_or(authority);
    host.strip_suffix(b".").unwrap_or(host)
}

/// An IPv4 address, or the /64 of an IPv6 address: a client can choose any address in it.
fn network(text: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(text).ok()?;
    let address = text.trim_matches(['[', ']']).parse().or_else(|_| text.parse().map(|socket: SocketAddr| socket.ip()));
    Some(match IpAddr::to_canonical(&address.ok()?) {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets()[..8].to_vec(),
    })
}

/// The key of some values, one for each attribute. Without the secret in `hasher`, nobody can choose values with the same key.
pub(crate) fn of_values<'v>(mut hasher: SipHasher13, values: impl Iterator<Item = (&'v Attribute, &'v [u8])>) -> u64 {
    let mut is_missing = true;
    for (attribute, value) in values {
        let value = attribute.canonical(value);
        is_missing &= value.is_empty();
        hasher.write(&value);
        // `write_u64` would depend on the byte order of the host.
        hasher.write(&(value.len() as u64).to_le_bytes());
    }
    if is_missing { MISSING } else { hasher.finish().max(MISSING + 1) }
}

/// The name of a key in `starling usage`.
pub(crate) fn name(key: u64, caller: &str) -> String {
    match key {
        ALL => "all".to_owned(),
        MISSING => "(missing)".to_owned(),
        _ if caller.is_empty() => format!("#{:08x}", key >> 32),
        _ => caller.to_owned(),
    }
}

/// The header occurs several times, with different values. Programs differ in which of them they use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RepeatedHeader;

/// The value of a header; empty if it is missing. All spellings that a server may read as `name` count.
pub(crate) fn header<'h>(headers: &'h HeaderList, name: &str) -> Result<&'h [u8], RepeatedHeader> {
    let has_name = |field: &Field<'_>| header_name::is_alike(field.name(), name.as_bytes());
    let mut values = headers.iter().filter(has_name).map(Field::value);
    let first = values.next().unwrap_or_default();
    if values.all(|value| value == first) { Ok(first) } else { Err(RepeatedHeader) }
}

/// The client in `X-Forwarded-For`: the last address before those of `trusted_hops` proxies, or else the first one.
pub(crate) fn client_address(headers: &HeaderList, trusted_hops: u8) -> &[u8] {
    let fields = headers.get_all("x-forwarded-for").rev();
    let addresses = fields.flat_map(|value| value.rsplit(|byte| *byte == b','));
    addresses.take(usize::from(trusted_hops) + 1).last().unwrap_or_default()
}
