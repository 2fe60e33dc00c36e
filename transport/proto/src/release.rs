//! The protocol number, which decides which releases work together.
//!
//! A release works with the one before it, and refuses older ones. Newer releases decide for themselves.

/// The protocol number of this program. Every release raises it by one, even without a change of the messages.
pub const PROTOCOL: u32 = 6;

/// The oldest release that works together with this one.
pub const PREVIOUS_RELEASE: &str = "0.5.0";
crate::until_protocol!(6, "set `PREVIOUS_RELEASE` to the last release");

/// Marks code that exists only for the previous release. The build fails here once [`PROTOCOL`] exceeds the number.
///
/// The text says what to do then. The macro can stand in the place of an item or a statement.
#[macro_export]
macro_rules! until_protocol {
    ($last_protocol:literal, $step:literal) => {
        const _: () = assert!($crate::release::PROTOCOL <= $last_protocol, $step);
    };
}
