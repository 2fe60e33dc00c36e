//! The check for lost writes: a probe writes unique values, and at the end every acknowledged one must be read back.

mod log;
mod report;
mod store;

pub(crate) use self::log::{FIRST_VALUES, WriteLog};
pub(crate) use self::report::values_in;
pub use self::report::{WriteRecord, WritesReport};
pub(crate) use self::store::Store;
