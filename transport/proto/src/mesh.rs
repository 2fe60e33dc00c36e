//! Generated protobuf messages.

use std::fmt;

use v1::{GroupKey, JoinToken};

/// Version 1.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/mesh.v1.rs"));
}

/// Omits the key, since messages may be logged.
impl fmt::Debug for GroupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupKey").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

/// Omits the key.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("grant", &self.grant).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_key_is_not_logged() {
        let key = GroupKey { epoch: 7, key: vec![0xab; 32].into() };
        assert_eq!(format!("{key:?}"), "GroupKey { epoch: 7, .. }");
    }
}
