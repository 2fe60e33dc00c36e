//! Converts the file of 0.1.0, which does not record the use of addresses.

use std::time::SystemTime;

use super::{Stored, unix};

/// Marks all addresses in such a file as used now, if local programs could look them up. Their listeners then stay open.
pub(super) fn add_uses(stored: &mut Stored, is_resolver: bool) {
    if stored.has_uses || !is_resolver {
        return;
    }

    let now = unix(SystemTime::now());
    for vip in stored.services.values_mut() {
        vip.used_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::virtual_ip::tests::file;
    use crate::dns::{VirtualIpRange, VirtualIpTable};

    #[test]
    fn addresses_in_a_file_of_0_1_count_as_used_only_on_a_resolver() {
        let (_directory, path) = file();
        std::fs::write(&path, r#"{"range":"127.77.0.0/16","services":{"orders":{"address":"127.77.3.4"}}}"#).unwrap();

        for (is_resolver, used) in [(false, 0), (true, 1)] {
            let table = VirtualIpTable::open(VirtualIpRange::default(), path.clone(), is_resolver);
            assert_eq!((table.len(), table.in_use(SystemTime::now()).len()), (1, used));
        }
    }
}
