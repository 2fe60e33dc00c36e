//! The key that keeps a user at a version, and the cookies that keep a key of the mesh for later requests.

use std::borrow::Cow;

use http::header::{HeaderMap, HeaderValue, SET_COOKIE};
use rand::RngExt;
use starling_proto::{SplitBy, SplitKey};
use starling_routes::Route;

use crate::outbound::call::Call;
use crate::outbound::session;

/// The cookie that the mesh sets if `split-by` names it.
const USER_COOKIE: &str = "starling-user";
/// It lasts for a year.
const USER_COOKIE_ATTRIBUTES: &str = "Path=/; Max-Age=31536000; HttpOnly; SameSite=Lax";
/// Prefix of the cookie with the key of a session's first request, before the name of the application's cookie.
const KEY_COOKIE_PREFIX: &str = "starling-key-";

/// The key that a request has.
pub(super) enum UserKey<'h> {
    /// A value of the client or the application.
    Sent(Cow<'h, [u8]>),
    /// A key of the mesh, which a cookie can keep when the application changes the ID of the session.
    Kept(Cow<'h, [u8]>),
}

impl<'h> UserKey<'h> {
    #[inline]
    pub(super) fn read(call: &Call<'_>, route: &Route, headers: &'h HeaderMap) -> Option<Self> {
        route.split_by.as_ref()?.keys().iter().find_map(|key| {
            let sent = session::value(call.context, call.caller, key, headers).filter(|value| !value.is_empty())?;
            Some(match key {
                SplitKey::Cookie(name) if name == USER_COOKIE => Self::Kept(sent),
                SplitKey::Cookie(name) if route.keeps_version => {
                    let kept = session::cookie(headers, &format!("{KEY_COOKIE_PREFIX}{name}"));
                    Self::Kept(kept.map_or_else(|| Route::key_of_session(&sent).into_bytes().into(), Cow::Borrowed))
                }
                _ => Self::Sent(sent),
            })
        })
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Sent(key) | Self::Kept(key) => key,
        }
    }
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
pub(super) fn text(key: u128) -> String {
    format!("{key:032x}")
}

/// Adds the cookies that keep a key of the mesh to a response. Values of the application are never copied.
pub(super) fn set_cookies(route: &Route, sent: Option<&UserKey<'_>>, new_key: u128, response: &mut HeaderMap) {
    let key = match sent {
        Some(UserKey::Sent(_)) => return,
        Some(UserKey::Kept(key)) => String::from_utf8_lossy(key).into_owned(),
        None => text(new_key),
    };

    for name in cookie_names(route) {
        if name == USER_COOKIE {
            if sent.is_none()
                && let Ok(cookie) = HeaderValue::try_from(format!("{USER_COOKIE}={key}; {USER_COOKIE_ATTRIBUTES}"))
            {
                response.append(SET_COOKIE, cookie);
            }
        } else if route.keeps_version {
            session::set_cookie_beside(name, response, || format!("{KEY_COOKIE_PREFIX}{name}={key}"));
        }
    }
}

fn cookie_names(route: &Route) -> impl Iterator<Item = &str> {
    route.split_by.iter().flat_map(SplitBy::keys).filter_map(|key| match key {
        SplitKey::Cookie(name) => Some(name.as_str()),
        SplitKey::Header(_) | SplitKey::Caller => None,
    })
}
