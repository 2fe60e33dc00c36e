//! The protocol number, which decides which releases work together (decision 112).
//!
//! A release works with the one before it, and refuses older ones. Newer releases decide for themselves.

/// The protocol number of this program. Every release raises it by one, even without a change of the messages.
pub const PROTOCOL: u32 = 6;

/// The oldest release that works together with this one.
pub const PREVIOUS_RELEASE: &str = "0.5.0";
crate::until_protocol!(
    6,
    "set `PREVIOUS_RELEASE` to the last release, also in deploy/package/preinst and in the chart"
);

/// Whether this program works with a peer. `protocol` is 0 if the peer has sent none, and `version` is its version text.
#[must_use]
pub fn is_supported(protocol: u32, version: &str) -> bool {
    // 0.5.0 has the same number as 0.4.0, and sends it only in its node record.
    crate::until_protocol!(6, "delete the comparison of versions");
    if protocol < 6 {
        return is_supported_version(version);
    }

    protocol >= PROTOCOL - 1
}

/// Whether a version text is that of [`PREVIOUS_RELEASE`] or a later one. For reports that have no protocol number.
#[must_use]
pub fn is_supported_version(version: &str) -> bool {
    let major_and_minor =
        |version: &str| version.split('.').map_while(|number| number.parse().ok()).take(2).collect::<Vec<u32>>();
    major_and_minor(version) >= major_and_minor(PREVIOUS_RELEASE)
}

/// Marks code that exists only for the previous release. The build fails here once [`PROTOCOL`] exceeds the number.
///
/// The text says what to do then. The macro can stand in the place of an item or a statement.
#[macro_export]
macro_rules! until_protocol {
    ($last_protocol:literal, $step:literal) => {
        const _: () = assert!($crate::release::PROTOCOL <= $last_protocol, $step);
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_and_later_releases_are_supported() {
        let peers =
            [(5, "0.5.0"), (5, "0.5.1"), (0, "0.5.0"), (0, "0.10.0-rc.1"), (PROTOCOL, ""), (PROTOCOL + 2, "1.0.0")];
        for (protocol, version) in peers {
            assert!(is_supported(protocol, version), "{protocol} {version}");
        }
    }

    #[test]
    fn earlier_releases_are_not_supported() {
        for (protocol, version) in [(1, "0.1.0"), (1, "0.2.0"), (4, "0.3.0"), (5, "0.4.0"), (0, "0.4.0"), (0, "")] {
            assert!(!is_supported(protocol, version), "{protocol} {version}");
        }
    }

    #[test]
    fn package_refuses_the_same_releases() {
        let script = include_str!("../../../deploy/package/preinst");
        assert!(script.contains(&format!("\nprevious_release={PREVIOUS_RELEASE}\n")));
    }
}
