//! The importing gateway: passes an admitted call across its link, exactly once.

mod call;
mod http;

pub(super) use self::call::{ImportCall, connect, resume};
pub(super) use self::http::serve_http;
