//! The names of Kubernetes service accounts in the mesh. An account may have dots and 253 characters; a service may not.

use aws_lc_rs::digest::{SHA256, digest};

use crate::service::label;

const SEPARATOR: &str = "--";
const HASH_DIGITS: usize = 16;
/// Maximum length of the readable part, so that the result is a DNS label.
const MAX_STEM: usize = 63 - SEPARATOR.len() - HASH_DIGITS;

/// The name of the service that an account stands for, within its namespace.
///
/// An account name that is not a DNS label is shortened and gets a hash as its suffix. A name that already looks hashed
/// also gets one; otherwise it could take the identity of another account.
#[must_use]
pub fn account_label(account: &str) -> String {
    if label(account).is_ok() && !looks_hashed(account) {
        return account.to_owned();
    }

    let stem: String = account.replace('.', "-").chars().take(MAX_STEM).collect();
    let hash = hex::encode(digest(&SHA256, account.as_bytes()));
    format!("{stem}{SEPARATOR}{}", &hash[..HASH_DIGITS])
}

fn looks_hashed(account: &str) -> bool {
    account
        .rsplit_once(SEPARATOR)
        .is_some_and(|(_, end)| end.len() == HASH_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_the_same_in_every_version() {
        assert_eq!(account_label("app--worker"), "app--worker");
        assert_eq!(account_label("app.worker"), "app-worker--f0abcb232ff1f805");
    }

    #[test]
    fn different_accounts_get_different_labels() {
        let mut accounts = ["a.b-c", "a-b.c", "a-b-c"].map(str::to_owned).to_vec();
        accounts.extend(["a".repeat(64), "a".repeat(253), "a".repeat(MAX_STEM - 1) + ".b"]);
        let imitations = accounts.iter().map(|account| account_label(account));
        let accounts: BTreeSet<_> = imitations.chain(accounts.clone()).collect();

        let labels: BTreeSet<_> = accounts.iter().map(|account| account_label(account)).collect();
        assert_eq!(labels.len(), accounts.len());
        assert!(labels.iter().all(|name| label(name).is_ok()), "{labels:?}");
    }
}
