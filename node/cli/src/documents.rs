//! Commands that read, sign and publish documents of any kind.

pub(crate) mod apply;
pub(crate) mod convert;
pub(crate) mod delete;
pub(crate) mod diff;
pub(crate) mod file;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod homes;
pub(crate) mod links;
pub(crate) mod name;
pub(crate) mod sign;
pub(crate) mod source;
