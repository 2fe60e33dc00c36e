//! The key that keeps a user at a version, and the cookies that keep a key of the mesh for later requests.

use rand::RngExt;
use starling_balancing::KeyHash;
use starling_proto::{HeaderList, SplitBy, SplitKey};
use starling_routes::{Route, USER_COOKIE};

use crate::outbound::call::Call;
use crate::outbound::session;

/// The cookie lasts for a year.
const USER_COOKIE_ATTRIBUTES: &str = "Path=/; Max-Age=31536000; HttpOnly; SameSite=Lax";
/// Prefix of the cookie with the hash of a session's first key, before the name of the application's cookie.
const KEY_COOKIE_PREFIX: &str = "starling-key-";

/// The key that a request has.
#[derive(Clone, Copy)]
pub(super) struct UserKey {
    pub(super) hash: KeyHash,
    /// The application may set or change a cookie of the route at any time, so the key must be kept beside it.
    is_cookie: bool,
}

impl UserKey {
    #[inline]
    pub(super) fn read(call: &Call<'_>, route: &Route, headers: &HeaderList) -> Option<Self> {
        route.split_by.as_ref()?.keys().iter().find_map(|key| {
            let sent = session::value(call.context, call.caller, key, headers).filter(|value| !value.is_empty())?;
            let kept = match key {
                SplitKey::Cookie(name) if route.keeps_version => kept_hash(name, headers),
                _ => None,
            };
            Some(Self {
                hash: kept.unwrap_or_else(|| KeyHash::of(&sent)),
                is_cookie: matches!(key, SplitKey::Cookie(_)),
            })
        })
    }
}

fn kept_hash(name: &str, headers: &HeaderList) -> Option<KeyHash> {
    let digits = session::cookie(headers, &format!("{KEY_COOKIE_PREFIX}{name}"))?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(KeyHash)
}

/// The key for a request that has none; `None` if no cookie of the route could keep it.
#[inline]
pub(super) fn new_key(call: &Call<'_>, route: &Route) -> Option<u128> {
    cookie_names(route).find(|name| route.keeps_version || *name == USER_COOKIE)?;

    // Several calls that an entry service makes for one request get the same version.
    if route.affinity.is_some() && call.hop.parent.is_some() {
        return u128::from_str_radix(str::from_utf8(&call.hop.context.trace_id().text()).ok()?, 16).ok();
    }
    Some(call.context.rng().random())
}

/// A new key as it is hashed and stored, in the form of a trace ID.
fn text(key: u128) -> String {
    format!("{key:032x}")
}

pub(super) fn hash_of_new(key: u128) -> KeyHash {
    KeyHash::of(text(key).as_bytes())
}

/// Adds the cookies that keep a key of the mesh to a response. Values of the application are never copied.
pub(super) fn set_cookies(route: &Route, sent: Option<UserKey>, new_key: u128, response: &mut HeaderList) {
    let KeyHash(hash) = match sent {
        Some(UserKey { is_cookie: false, .. }) => return,
        Some(UserKey { hash, .. }) => hash,
        None => hash_of_new(new_key),
    };

    for name in cookie_names(route) {
        if name == USER_COOKIE {
            if sent.is_none() && !is_for_shared_caches(response) {
                response
                    .append(session::SET_COOKIE, format!("{USER_COOKIE}={}; {USER_COOKIE_ATTRIBUTES}", text(new_key)));
            }
        } else if route.keeps_version {
            session::set_cookie_beside(name, response, || format!("{KEY_COOKIE_PREFIX}{name}={hash:016x}"));
        }
    }
}

/// Whether shared caches may store the response. It then gets no user cookie: a cache would give that cookie to all users,
/// or stop storing the response.
fn is_for_shared_caches(response: &HeaderList) -> bool {
    let mut names =
        response.members("cache-control").filter_map(|directive| directive.split(|byte| *byte == b'=').next());
    names.any(|name| {
        ["public", "s-maxage"].iter().any(|shared| name.trim_ascii().eq_ignore_ascii_case(shared.as_bytes()))
    })
}

fn cookie_names(route: &Route) -> impl Iterator<Item = &str> {
    route.split_by.iter().flat_map(SplitBy::keys).filter_map(|key| match key {
        SplitKey::Cookie(name) => Some(name.as_str()),
        SplitKey::Header(_) | SplitKey::Caller => None,
    })
}
