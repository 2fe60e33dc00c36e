//! The dashboard: its web files, and the data of each view. No I/O and no clock.
//!
//! A [`Selection`] picks the services, calls and members for a [`PageQuery`]. With their [`Charts`], it becomes a [`Page`].

mod charts;
mod files;
mod page;
mod problem;
mod rules;

pub use charts::Charts;
pub use files::{CONTENT_SECURITY_POLICY, FILES};
pub use page::{Page, PageQuery, Selection, View};
pub use rules::{BackendView, MAX_RULES, RuleView, add_counts};
