//! Lists of names in the results of `starling check`.

/// Joins the first five names, and counts the rest.
pub(crate) fn list(names: &[String]) -> String {
    starling_proto::short_list(names, 5)
}
