//! Lease that keeps the redirects of ports, users and namespaces active: elements of an nftables set that expire, so
//! that connections of a host work again after its node has failed.

use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ruleset::{ACTIVE, UNPRIVILEGED};
use super::sets::{Key, Set, SetWriter};
use super::table::SELECTED;
use crate::netlink::netfilter::{NFPROTO_IPV4, NFPROTO_IPV6, Netfilter};

/// Time between two renewals. Each is a transaction: tools that read the rules meanwhile begin again.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// The lease survives a delayed renewal, and ends soon after a crash.
const LEASE_DURATION: Duration = Duration::from_secs(10);

/// Renews and releases the lease of the network namespace that it was opened in. Requires `CAP_NET_ADMIN`. Transactions
/// take up to 20 ms.
#[derive(Debug)]
pub struct RedirectLease(Mutex<State>);

#[derive(Debug)]
struct State {
    netfilter: Netfilter,
    latest: Option<Change>,
}

/// Address families that a node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressFamilies {
    /// IPv4 destinations.
    pub ipv4: bool,
    /// IPv6 destinations.
    pub ipv6: bool,
}

impl AddressFamilies {
    const BOTH: Self = Self { ipv4: true, ipv6: true };

    fn keys(self) -> Vec<Key> {
        let families = [(self.ipv4, NFPROTO_IPV4), (self.ipv6, NFPROTO_IPV6)];
        families.into_iter().filter(|(is_served, _)| *is_served).map(|(_, protocol)| vec![protocol]).collect()
    }
}

/// The latest change of the lease.
#[derive(Debug)]
struct Change {
    at: Instant,
    lease: Lease,
    /// Our table as the kernel describes it; an installation creates another one.
    table: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    Active { families: AddressFamilies, is_reserved: bool },
    Released,
}

impl RedirectLease {
    /// # Errors
    /// If the kernel has no nftables.
    pub fn open() -> io::Result<Self> {
        Ok(Self(Mutex::new(State { netfilter: Netfilter::open()?, latest: None })))
    }

    /// Keeps the redirects active for at least the next five seconds. Returns false if no redirects are installed.
    ///
    /// Call this every second: it changes the rules only if the lease ends soon, or another installation has replaced them.
    /// `is_reserved` means that the node listens on the reserved port. Otherwise the redirects lead to the configured port.
    ///
    /// # Errors
    /// `PermissionDenied` without privileges.
    pub fn renew(&self, families: AddressFamilies, is_reserved: bool) -> io::Result<bool> {
        self.change(Lease::Active { families, is_reserved })
    }

    /// Ends the redirects. False if none are installed.
    ///
    /// # Errors
    /// As [`RedirectLease::renew`].
    pub fn release(&self) -> io::Result<bool> {
        self.change(Lease::Released)
    }

    fn change(&self, lease: Lease) -> io::Result<bool> {
        match self.0.lock().change(lease) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            changed => changed.map(|()| true),
        }
    }
}

impl State {
    fn change(&mut self, lease: Lease) -> io::Result<()> {
        let table = SELECTED.describe(&mut self.netfilter)?;
        let is_current = |change: &Change| {
            let is_due = lease != Lease::Released && change.at.elapsed() >= RENEW_INTERVAL;
            change.lease == lease && change.table == table && !is_due
        };
        if self.latest.as_ref().is_some_and(is_current) {
            return Ok(());
        }

        match lease {
            Lease::Active { is_reserved: false, .. } => self.write(&[ACTIVE, UNPRIVILEGED], lease)?,
            _ => self.write(&[ACTIVE], lease)?,
        }

        self.latest = Some(Change { at: Instant::now(), lease, table });
        Ok(())
    }

    fn write(&mut self, sets: &[&'static str], lease: Lease) -> io::Result<()> {
        let keys = match lease {
            Lease::Active { families, .. } => families.keys(),
            Lease::Released => AddressFamilies::BOTH.keys(),
        };

        let mut writer = SetWriter::default();
        for name in sets {
            let set = Set { table: SELECTED, name };

            // Adding an element again does not extend its timeout, and deleting a missing one is an error.
            writer = writer.add(set, &keys, Some(LEASE_DURATION)).delete(set, &keys);
            if lease != Lease::Released {
                writer = writer.add(set, &keys, Some(LEASE_DURATION));
            }
        }
        writer.commit(&mut self.netfilter)
    }
}

#[cfg(test)]
mod tests {
    mod needs_root {
        use super::super::*;
        use crate::capture::{nftables, ruleset};
        use crate::netns::Netns;

        #[test]
        #[ignore = "needs root and nft"]
        fn lease_is_active_until_released() {
            let test = || {
                let is_active = || ruleset::installed(&nftables::find_nft()).unwrap().1.active;
                let lease = RedirectLease::open().unwrap();
                assert!(!lease.renew(AddressFamilies::BOTH, false).unwrap());

                let sets = [ACTIVE, UNPRIVILEGED].map(|name| format!("set {name} {{ type nf_proto; flags timeout; }}"));
                SELECTED.replace(&sets.join("\n")).unwrap();
                assert!(lease.renew(AddressFamilies::BOTH, false).unwrap());
                assert!(is_active());

                assert!(lease.release().unwrap());
                assert!(!is_active());
            };
            Netns::temporary().run(test).unwrap();
        }
    }
}
