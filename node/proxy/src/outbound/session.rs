//! Requests that belong together reach the same endpoint: those of a user's session, and those of a client connection that
//! an application has authenticated.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rand::Rng;
use starling_balancing::{Session, endpoint_tag};
use starling_proto::{Endpoint, HeaderList, Known, SplitBy, SplitKey};

use crate::ingress::FORWARDED_FOR;
use crate::outbound::{Caller, Context};

pub(super) const SET_COOKIE: &str = "set-cookie";
/// Prefix of the cookie that names the endpoint of a session, before the name of the application's cookie.
const ENDPOINT_COOKIE_PREFIX: &str = "starling-";

/// A client connection that the application has authenticated. NTLM and Negotiate (RFC 4559, section 6) authenticate
/// connections instead of requests, so no other client may use the connection to the application.
#[derive(Debug, Default)]
pub(crate) struct AuthenticatedConnection {
    /// A random number that identifies the connection to the remote node; 0 if the client has sent no credentials of this
    /// kind.
    number: AtomicU64,
    /// Tag of the endpoint that has last responded on this connection; 0 if none has since the credentials were sent.
    endpoint: AtomicU64,
}

impl AuthenticatedConnection {
    pub(super) fn number(&self) -> u64 {
        self.number.load(Relaxed)
    }

    /// The client sends credentials for its connection.
    pub(super) fn begin(&self, rng: &mut impl Rng) {
        if self.number() == 0 {
            self.number.store(rng.next_u64().max(1), Relaxed);
        }
    }

    pub(super) fn on_response(&self, endpoint: &Endpoint) {
        if self.number() != 0 {
            self.endpoint.store(endpoint_tag(endpoint), Relaxed);
        }
    }

    fn session(&self) -> Option<Session> {
        let endpoint = self.endpoint.load(Relaxed);
        (endpoint != 0).then_some(Session::Endpoint { tag: endpoint, key: None })
    }
}

/// The session that binds a request to an endpoint, if any.
pub(super) fn of_request(
    context: &Context,
    caller: &Caller,
    split_by: Option<&SplitBy>,
    headers: &HeaderList,
) -> Option<Session> {
    caller
        .authenticated
        .session()
        .or_else(|| split_by?.keys().iter().find_map(|key| read(context, caller, key, headers)))
}

fn read(context: &Context, caller: &Caller, key: &SplitKey, headers: &HeaderList) -> Option<Session> {
    let value = value(context, caller, key, headers).map(Cow::into_owned);
    match named_endpoint(key, headers) {
        Some(tag) => Some(Session::Endpoint { tag, key: value }),
        None => value.map(Session::Key),
    }
}

/// The tag of the endpoint that has set the session cookie of this key.
pub(super) fn named_endpoint(key: &SplitKey, headers: &HeaderList) -> Option<u64> {
    let SplitKey::Cookie(name) = key else { return None };
    let tag = cookie(headers, &format!("{ENDPOINT_COOKIE_PREFIX}{name}"))?;
    u64::from_str_radix(std::str::from_utf8(tag).ok()?, 16).ok()
}

/// The value that a request has for a key.
pub(super) fn value<'h>(
    context: &Context,
    caller: &Caller,
    key: &SplitKey,
    headers: &'h HeaderList,
) -> Option<Cow<'h, [u8]>> {
    match key {
        SplitKey::Header(name) => Some(headers.get(name.as_str())?.into()),
        SplitKey::Cookie(name) => Some(cookie(headers, name)?.into()),
        SplitKey::Caller => {
            // Behind a trusted proxy, the first address is that of the client.
            let forwarded = headers.get(FORWARDED_FOR).and_then(|value| str::from_utf8(value).ok()?.split(',').next());
            let peer = caller.peer.filter(|peer| !peer.ip().is_loopback()).map(|peer| peer.ip().to_string());
            let host = || match &caller.foreign {
                Some(foreign) => foreign.key.clone(),
                None => format!("{} {}", context.state.identity.load().spiffe(), caller.source_path()),
            };
            Some(forwarded.map(without_port).or(peer).unwrap_or_else(host).into_bytes().into())
        }
    }
}

/// Removes the port from a forwarded client address. Some load balancers write `ADDRESS:PORT`, and the port changes with
/// each connection.
fn without_port(client: &str) -> String {
    client.trim().parse().map_or_else(|_| client.to_owned(), |address: SocketAddr| address.ip().to_string())
}

pub(super) fn cookie<'h>(headers: &'h HeaderList, name: &str) -> Option<&'h [u8]> {
    let pairs = headers.get_all(Known::Cookie).flat_map(|field| field.split(|byte| *byte == b';'));
    let mut values = pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    values.next()
}

/// Adds a cookie that names the endpoint beside each session cookie that the application sets, with the same attributes.
pub(super) fn set_endpoint_cookies(split_by: &SplitBy, endpoint: &Endpoint, headers: &mut HeaderList) {
    for key in split_by.keys() {
        let SplitKey::Cookie(name) = key else { continue };
        set_cookie_beside(name, headers, || format!("{ENDPOINT_COOKIE_PREFIX}{name}={:x}", endpoint_tag(endpoint)));
    }
}

/// Adds a cookie, as `NAME=VALUE`, wherever a response sets the cookie `name`, with the same attributes.
pub(super) fn set_cookie_beside(name: &str, headers: &mut HeaderList, cookie: impl Fn() -> String) {
    let set = headers.get_all(SET_COOKIE).filter_map(|value| {
        let rest = value.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?;
        let attributes = rest.iter().position(|byte| *byte == b';').map_or(&[][..], |at| &rest[at..]);
        Some([cookie().as_bytes(), attributes].concat())
    });

    let added: Vec<_> = set.collect();
    for value in added {
        headers.append(SET_COOKIE, value);
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::testing::endpoint;

    use super::*;

    #[test]
    fn forwarded_address_counts_without_its_port() {
        let clients = ["192.0.2.7:5001", "192.0.2.7", "[2001:db8::7]:5001", "2001:db8::7"];
        assert_eq!(clients.map(without_port), ["192.0.2.7", "192.0.2.7", "2001:db8::7", "2001:db8::7"]);
    }

    #[test]
    fn endpoint_cookie_has_the_attributes_of_the_session_cookie() {
        let mut headers = HeaderList::default();
        for value in ["io=abc; Path=/; HttpOnly", "ios=1"] {
            headers.append(SET_COOKIE, value);
        }
        let endpoint = endpoint("chat", 1);
        set_endpoint_cookies(&"header:x, cookie:io".parse().unwrap(), &endpoint, &mut headers);
        let tag = format!("starling-io={:x}", endpoint_tag(&endpoint));
        assert_eq!(headers.get_all(SET_COOKIE).next_back().unwrap(), format!("{tag}; Path=/; HttpOnly").as_bytes());
        assert_eq!(headers.len(), 3);
        let sent = HeaderList::from_iter([("cookie", format!("a=b;io=abc; {tag}"))]);
        assert_eq!([cookie(&sent, "io"), cookie(&sent, "i")], [Some(&b"abc"[..]), None]);
    }
}
