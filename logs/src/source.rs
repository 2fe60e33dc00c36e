//! The configured origin of a service's log lines.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use crate::line::Pattern;
use crate::store::Problem;

/// Maximum length of the name of a systemd unit, in bytes.
const MAX_UNIT_NAME: usize = 255;

/// The log of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceLog {
    /// Name of the service.
    pub service: String,
    /// The value of `log`.
    pub source: Source,
    /// The value of `log_pattern`.
    pub pattern: Option<Pattern>,
}

/// The value of `[[service]] log`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A systemd unit, without the prefix `journal:`.
    Journal(String),
    /// An absolute path or glob.
    Files(String),
}

impl Source {
    /// The system service that owns a control group. `None` for slices, containers and units of a user's own systemd.
    pub fn of_cgroup(cgroup: &Path) -> Option<Self> {
        let has_type = |name: &str, kind: &str| name.rsplit('.').next() == Some(kind);
        let unit = cgroup.to_str()?.split('/').find(|name| !name.is_empty() && !has_type(name, "slice"))?;
        // systemd puts `_` before names that could collide with files of the kernel.
        let unit = unit.strip_prefix('_').unwrap_or(unit);
        (has_type(unit, "service") && is_unit(unit) && !unit.starts_with("user@")).then(|| Self::Journal(unit.into()))
    }
}

fn is_unit(name: &str) -> bool {
    (1..=MAX_UNIT_NAME).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c))
}

impl FromStr for Source {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        let refuse = |cause: &str, hint: &str| Err(Problem::new(format!("{text:?} {cause}"), hint));
        if let Some(unit) = text.strip_prefix("journal:") {
            if !is_unit(unit) {
                return refuse("does not name a systemd unit", "write one unit, such as \"journal:orders.service\"");
            }
            return Ok(Self::Journal(unit.into()));
        }
        if !text.starts_with('/') || text.contains('\0') {
            return refuse(
                "is neither a journal unit nor an absolute path",
                "write \"journal:orders.service\" or \"/var/log/orders/*.log\"",
            );
        }
        if text.ends_with('/') {
            return refuse("is a directory", &format!("name its files, such as \"{text}*.log\""));
        }
        if text.contains("**") {
            return refuse("has `**`, which is not supported", "write one `*` for each directory level");
        }
        match glob::Pattern::new(text) {
            Ok(_) => Ok(Self::Files(text.into())),
            Err(error) => refuse(&format!("is not a valid glob: {}", error.msg), "write `[[]` for a literal `[`"),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Journal(unit) => write!(f, "journal:{unit}"),
            Self::Files(glob) => f.write_str(glob),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_source_is_displayed_as_written_and_invalid_one_is_refused() {
        for text in ["journal:orders@1.service", "/var/log/pods/shop_orders-*/*/*.log"] {
            assert_eq!(text.parse::<Source>().unwrap().to_string(), text);
        }
        for text in ["", "journal:", "journal:a b", "orders.log", "/var/log/", "/var/**/a.log", "/var/[a.log"] {
            assert!(text.parse::<Source>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_cgroup_of_system_service_has_a_unit() {
        let unit = |cgroup| Source::of_cgroup(Path::new(cgroup)).map(|source| source.to_string());
        assert_eq!(unit("/system.slice/web.service/worker").unwrap(), "journal:web.service");
        for cgroup in ["/", "/system.slice", "/system.slice/docker-1.scope", "/user.slice/user@1.service/a.service"] {
            assert_eq!(unit(cgroup), None);
        }
    }
}
