//! The findings of `starling check` about damaged state files, those of the connector included.

use starling_admin::CheckReport;
use starling_host::state_file::DamagedFile;

const CHECK: &str = "state-files";

pub(crate) fn report(file: &DamagedFile) -> CheckReport {
    let mut found = format!("{} was damaged or deleted", file.path.display());
    if let Some(loss) = &file.loss {
        found = format!("{found}: {loss}");
    }

    let copies: Vec<_> = file.copies.iter().map(|copy| copy.display().to_string()).collect();
    let remedy = if copies.is_empty() {
        "make its directory writable, so that the file can be moved aside".to_owned()
    } else {
        format!("to end this warning, delete {}", copies.join(" and "))
    };
    CheckReport::warning(CHECK, found, format!("see docs/reference/installation.md, \"State files\"; {remedy}"))
}
