//! The sources of a configuration: the main file, `conf.d`, environment variables and `--set` flags.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_proto::text_file::{self, TextFileError};

use super::config::SCHEMA;
use super::problem::{ConfigError, ConfigProblem, Key, Location, Source};
use super::raw::Table;
use super::schema::{Row, names};
use super::suggest::nearest;
use super::{default, raw};

const PREFIX: &str = "STARLING_";
/// Variables of the command line, without the prefix.
const COMMAND_LINE: [&str; 5] = ["ADMIN", "CONFIG", "KUBE", "KUBE_CONTEXT", "KUBE_NAMESPACE"];
/// Maximum size of a file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Maximum number of files in a hint.
const MAX_FILES_IN_HINT: usize = 5;
/// File name endings of backups and disabled files.
const IGNORED_SUFFIXES: &[&str] = &[
    "~",
    ".bak",
    ".old",
    ".orig",
    ".save",
    ".swp",
    ".tmp",
    ".disabled",
    ".off",
    ".example",
    ".sample",
    ".md",
    ".txt",
    ".gz",
    ".ucf-old",
    ".ucf-dist",
    ".rpmnew",
    ".rpmsave",
    ".rpmorig",
];

/// The sources of a configuration. A later field overrides an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sources {
    /// The main file, [`default::FILE`] by default. `conf.d/*.toml` in the same directory follow in the order of their names.
    pub file: Option<PathBuf>,
    /// TOML that follows the files, from `--config-text`.
    pub text: Option<String>,
    /// Variables `STARLING_<SECTION>_<KEY>`, such as `STARLING_NODE_DATA_DIR`, and `OTEL_*`. Others are ignored.
    pub env: Vec<(String, String)>,
    /// `section.key=value`.
    pub set: Vec<String>,
}

/// The values of all sources, not checked yet.
#[derive(Debug, Default)]
pub(crate) struct SourceValues {
    pub(crate) table: Table,
    /// The files that were read.
    pub(crate) files: Vec<PathBuf>,
    /// Variables and flags with unknown keys.
    pub(crate) unknown: Vec<ConfigProblem>,
    /// Files and variables that are ignored, probably by mistake.
    pub(crate) warnings: Vec<ConfigProblem>,
}

impl Sources {
    /// The environment of this process. Variables that are not Unicode are ignored.
    #[must_use]
    pub fn of_process(file: Option<PathBuf>, set: Vec<String>) -> Self {
        let unicode = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        Self { file, text: None, env: std::env::vars_os().filter_map(unicode).collect(), set }
    }

    fn main_file(&self) -> Arc<Path> {
        self.file.as_deref().unwrap_or(Path::new(default::FILE)).into()
    }

    /// The location of keys that are not set.
    pub(crate) fn main_location(&self) -> Location {
        Location { source: Source::File(self.main_file()), line: None }
    }

    /// Reads and merges all sources.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or is not TOML: the keys that it sets are unknown, so the rest cannot be checked.
    pub(crate) fn read(&self) -> Result<SourceValues, ConfigError> {
        let mut merged = SourceValues::default();
        let mut problems = Vec::new();
        let main = self.main_file();

        // The default main file may be missing if another source configures something.
        let optional = self.file.is_none() && (self.env_sets_a_key() || !self.set.is_empty() || self.text.is_some());

        // The copy of the range is left out of `files`, whose first entry is the main file.
        match read_file(&main.with_file_name(default::VIP_RANGE_COPY).into(), true) {
            Ok(table) => merged.table = table.unwrap_or_default(),
            Err(errors) => problems.extend(errors),
        }

        let fragments = fragments(&main, &mut problems, &mut merged.warnings);
        let all = std::iter::once((Arc::clone(&main), optional)).chain(fragments.into_iter().map(|path| (path, false)));
        for (path, optional) in all {
            match read_file(&path, optional) {
                Ok(Some(table)) => {
                    raw::merge(&mut merged.table, table);
                    merged.files.push(path.to_path_buf());
                }
                Ok(None) => {}
                Err(errors) => problems.extend(errors),
            }
        }

        match self.text.as_ref().map(|text| raw::parse(&Path::new("--config-text").into(), text)) {
            Some(Ok(table)) => raw::merge(&mut merged.table, table),
            Some(Err(errors)) => problems.extend(errors),
            None => {}
        }
        let all_files_read = problems.is_empty();

        for (name, value) in &self.env {
            match variable(name, value) {
                Variable::Key(key) => raw::set(&mut merged.table, key, Source::Env(name.as_str().into()), value),
                Variable::Other => {}
                Variable::Ignored(warning) => merged.warnings.push(warning),
                Variable::Invalid(problem) => problems.push(problem),
            }
        }
        for text in &self.set {
            match flag(text) {
                Ok((key, value)) => raw::set(&mut merged.table, key, Source::Flag, value),
                Err(problem) => problems.push(problem),
            }
        }

        // Unknown variables and flags do not stop the checks. They are reported later, together with the other errors.
        if all_files_read {
            return Ok(SourceValues { unknown: problems, ..merged });
        }
        ConfigError::check(problems).map(|()| merged)
    }

    fn env_sets_a_key(&self) -> bool {
        self.env.iter().any(|(name, value)| matches!(variable(name, value), Variable::Key(_)))
    }
}

enum Variable {
    /// Sets this key.
    Key((&'static str, &'static str)),
    /// Not for the configuration.
    Other,
    /// Ignored, but probably meant for a key.
    Ignored(ConfigProblem),
    /// Names a section, or resembles one, but names no valid key. That is an error.
    Invalid(ConfigProblem),
}

fn variable(name: &str, value: &str) -> Variable {
    let upper = name.to_ascii_uppercase();
    let Some(rest) = upper.strip_prefix(PREFIX) else { return Variable::Other };
    // Kubernetes sets `STARLING_MESH_QUIC_PORT` for a service `starling-mesh-quic`; that is not the key `mesh.quic_port`.
    if is_service_link(name, value) {
        return Variable::Other;
    }

    let key = Key { path: String::new(), location: Location { source: Source::Env(name.into()), line: None } };
    let lower = rest.to_ascii_lowercase();
    let (section, word) = lower.split_once('_').unwrap_or((&lower, ""));
    let is_command_line = COMMAND_LINE.contains(&rest);
    if is_command_line || !name.starts_with(PREFIX) {
        // Only variables in upper case are read.
        let is_meant = name != upper && (is_command_line || find_key(section, word).is_ok());
        if !is_meant {
            return Variable::Other;
        }
        return Variable::Ignored(key.problem("is not read", format!("did you mean {upper}?")));
    }

    if nearest(section, names(&SCHEMA)).is_none() {
        // Such as `STARLING_BIN`, which another program reads.
        return match probably_meant(&lower) {
            Some(meant) => Variable::Ignored(key.problem("is not read", format!("did you mean {meant}?"))),
            None => Variable::Other,
        };
    }
    match find_key(section, word) {
        Ok(found) => Variable::Key(found),
        Err((cause, hint)) => Variable::Invalid(key.problem(cause, hint)),
    }
}

type Matcher<'a> = &'a dyn Fn(&str, &str) -> bool;

/// Suggests variables for an unknown name that is a key without its section, or has section and key as one word.
fn probably_meant(rest: &str) -> Option<String> {
    if ["conf", "config_file", "config_path", "configuration", "file"].contains(&rest) {
        return Some(format!("{PREFIX}CONFIG"));
    }
    let joined = |text: &str| text.replace('_', "");
    let rest = joined(rest);
    let is_whole = |section: &str, key: &str| rest == format!("{section}{}", joined(key));
    let is_key = |_: &str, key: &str| rest == joined(key);
    // A short word resembles too many others.
    let is_similar = |_: &str, key: &str| rest.len() >= 4 && nearest(&rest, [joined(key).as_str()]).is_some();
    let matchers: [Matcher<'_>; 3] = [&is_whole, &is_key, &is_similar];
    matchers.into_iter().find_map(|is_meant| {
        let sections = SCHEMA.iter().filter(|section| !section.repeated);
        let keys = sections.flat_map(|section| values(section).map(move |row| (section.key, row.key)));
        let meant = keys.filter(|(section, key)| is_meant(section, key));
        let names: Vec<String> =
            meant.map(|(section, key)| format!("{PREFIX}{section}_{key}").to_ascii_uppercase()).collect();
        (!names.is_empty()).then(|| names.join(" or "))
    })
}

/// Whether Kubernetes has set this variable. It sets such variables in every pod of a namespace with a service `starling` or
/// `starling-…`.
fn is_service_link(name: &str, value: &str) -> bool {
    let numbered = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
        || (name.ends_with("_PORT") && value.contains("://"))
        || numbered
}

fn flag(text: &str) -> Result<((&'static str, &'static str), &str), ConfigProblem> {
    let key = Key { path: String::new(), location: Location { source: Source::Flag, line: None } };
    let malformed = || key.problem(format!("'{text}' is not KEY=VALUE"), "write --set node.zone=eu-1a");
    let (path, value) = text.split_once('=').ok_or_else(malformed)?;
    let (section, word) = path.split_once('.').ok_or_else(malformed)?;
    find_key(section, word).map(|found| (found, value)).map_err(|(cause, hint)| key.problem(cause, hint))
}

/// The keys of a section that take a value.
fn values(section: &Row) -> impl Iterator<Item = &Row> {
    section.keys.iter().filter(|row| row.keys.is_empty())
}

/// The key of a section that exists once, or the cause of the error and a hint.
fn find_key(section: &str, word: &str) -> Result<(&'static str, &'static str), (String, String)> {
    let hint = |word: &str, known: &[&str], all: &str| match nearest(word, known.iter().copied()) {
        Some(meant) => format!("did you mean '{meant}'?"),
        None => format!("{all}: {}", known.join(", ")),
    };
    let Some(found) = SCHEMA.iter().find(|row| row.key == section) else {
        let sections: Vec<&str> = SCHEMA.iter().filter(|row| !row.repeated).map(|row| row.key).collect();
        return Err((format!("no section is called '{section}'"), hint(section, &sections, "sections")));
    };
    if found.repeated {
        let hint = "write it into a file, for example in conf.d/";
        return Err((format!("a [[{section}]] cannot be set here"), hint.to_owned()));
    }
    let keys: Vec<&'static str> = values(found).map(|row| row.key).collect();
    match keys.iter().find(|key| **key == word) {
        Some(key) => Ok((found.key, key)),
        None => Err((format!("{section} has no key '{word}'"), hint(word, &keys, &format!("keys of {section}")))),
    }
}

/// `conf.d/*.toml` in the directory of the main file. Warns of files there that are ignored, probably by mistake.
fn fragments(main: &Path, problems: &mut Vec<ConfigProblem>, warnings: &mut Vec<ConfigProblem>) -> Vec<Arc<Path>> {
    let dir = main.with_file_name("conf.d");
    let listing = std::fs::read_dir(&dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut paths: Vec<Arc<Path>> = match listing {
        Ok(entries) => entries.into_iter().map(|entry| entry.path().into()).collect(),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        Err(error) => {
            problems.push(unreadable(&dir.into(), &error));
            Vec::new()
        }
    };
    paths.sort();

    let (read, others): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| is_fragment(path));
    warnings.extend(others.iter().filter(|path| !is_ignored_on_purpose(path)).map(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() {
            let hint = format!("move its files into conf.d, or name it {name}.disabled to ignore them");
            return whole_file(path).problem("is not read: it is a directory", hint);
        }
        let lower = name.to_ascii_lowercase();
        let stem =
            [".toml.txt", ".toml", ".conf", ".cfg", ".ini", ".tml"].iter().find_map(|end| lower.strip_suffix(end));
        let meant = &name[..stem.unwrap_or(&lower).len()];
        let hint = format!("name it {meant}.toml, or {name}.disabled to ignore it");
        whole_file(path).problem("is not read: conf.d takes files whose name ends in .toml", hint)
    }));
    read
}

fn is_fragment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "toml") && !is_hidden(path)
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Whether the name shows that the file is ignored on purpose.
fn is_ignored_on_purpose(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let is_mistake = name.ends_with(".toml.txt");
    is_hidden(path)
        || name.starts_with("readme")
        || name.contains(".dpkg-")
        || (!is_mistake && IGNORED_SUFFIXES.iter().any(|end| name.ends_with(end)))
}

/// The whole file, for a message.
fn whole_file(path: &Arc<Path>) -> Key {
    Key { path: String::new(), location: Location { source: Source::File(Arc::clone(path)), line: None } }
}

/// `None`: an optional file that does not exist.
fn read_file(path: &Arc<Path>, optional: bool) -> Result<Option<Table>, Vec<ConfigProblem>> {
    match File::open(path).and_then(|file| text_file::read(file, MAX_FILE_BYTES)) {
        Ok(text) => raw::parse(path, &text).map(Some),
        Err(error) if optional && error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(vec![unreadable(path, &error)]),
    }
}

fn unreadable(path: &Arc<Path>, error: &std::io::Error) -> ConfigProblem {
    let mut key = whole_file(path);
    if let Some(TextFileError::CodePage { line, .. }) = error.get_ref().and_then(|source| source.downcast_ref()) {
        key.location.line = Some(*line);
    }
    let is_link = path.is_symlink();
    let hint = match error.kind() {
        ErrorKind::NotFound if is_link => match std::fs::read_link(path) {
            Ok(target) => format!("it is a link to {}, which does not exist: remove it", target.display()),
            Err(_) => "it is a broken link: remove it".to_owned(),
        },
        ErrorKind::NotFound => missing_file_hint(path),
        ErrorKind::IsADirectory if path.parent().is_some_and(|dir| dir.ends_with("conf.d")) => {
            "move its files into conf.d, and remove it".to_owned()
        }
        ErrorKind::IsADirectory => {
            let main = path.join("starling.toml");
            if main.exists() { format!("did you mean {}?", main.display()) } else { "name a file".to_owned() }
        }
        ErrorKind::PermissionDenied => "let the user that runs the agent read it".to_owned(),
        _ => String::new(),
    };
    key.problem(format!("cannot be read: {error}"), hint)
}

/// The hint for a missing file. It lists the TOML files in the same directory.
fn missing_file_hint(path: &Path) -> String {
    const HINT: &str = "name the file with -c FILE; `starling demo` needs none";
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    let Ok(listing) = std::fs::read_dir(dir) else { return format!("there is no {}: {HINT}", dir.display()) };
    let mut files: Vec<PathBuf> =
        listing.flatten().map(|entry| entry.path()).filter(|path| is_fragment(path)).collect();
    files.sort();
    if files.is_empty() {
        return HINT.to_owned();
    }
    let more = if files.len() > MAX_FILES_IN_HINT { ", …" } else { "" };
    let names: Vec<String> = files
        .iter()
        .take(MAX_FILES_IN_HINT)
        .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
        .collect();
    format!("{} has {}{more}: {HINT}", dir.display(), names.join(", "))
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;

    use super::*;
    use crate::load;
    use crate::tests::{Files, host};

    #[test]
    fn later_source_overrides_keys_and_adds_services() {
        let files =
            Files::new("[node]\nname = 'main'\nzone = 'main'\n[[service]]\nname = 'a'\naddress = '127.0.0.1:1'")
                .with("conf.d/20.toml", "[node]\nname = 'twenty'\n[[service]]\nname = 'b'\naddress = '127.0.0.1:2'")
                .with("conf.d/10.toml", "[node]\nname = 'ten'\n[log]\nlevel = 'debug'")
                .with("conf.d/notes.txt", "no TOML")
                .with("conf.d/.hidden.toml", "no TOML");
        let config = files.load().unwrap().config;
        assert_eq!((config.node.name.as_str(), config.node.zone.as_str()), ("twenty", "main"));
        assert_eq!(config.log.level, LevelFilter::DEBUG);
        assert_eq!(config.services.iter().map(|service| service.name.name()).collect::<Vec<_>>(), ["a", "b"]);

        let env = [
            ("STARLING_NODE_NAME", "env"),
            ("STARLING_NODE_ZONE", "env"),
            ("STARLING_MESH_GOSSIP_PORT", "9999"),
            ("STARLING_MESH_SEEDS", "10.0.0.2:7947, dns:seeds:7947"),
            ("STARLING_TELEMETRY_SAMPLING", "0.5"),
            ("STARLING_ADMIN", "/elsewhere.sock"),
            ("STARLING_BIN", "target/debug/starling"),
            ("STARLING_TEST_ROLE", "caller"),
            ("PATH", "/bin"),
        ];
        let config = files.load_with(&env, &["node.name=flag", "node.shards=3"]).unwrap().config;
        assert_eq!((config.node.name.as_str(), config.node.zone.as_str()), ("flag", "env"));
        assert_eq!(config.node.shards.get(), 3);
        assert_eq!((config.mesh.gossip_port, config.mesh.seeds.len()), (9999, 2));
        assert!((config.telemetry.sampling - 0.5).abs() < f64::EPSILON);
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let names = [
            ("STARLING_SERVICE_HOST", "10.0.0.1"),
            ("STARLING_SERVICE_PORT", "7947"),
            ("STARLING_SERVICE_PORT_QUIC", "7947"),
            ("STARLING_PORT", "udp://10.0.0.1:7947"),
            ("STARLING_MESH_QUIC_PORT", "udp://10.0.0.1:7947"),
            ("STARLING_MESH_GOSSIP_PORT", "udp://10.0.0.1:7946"),
            ("STARLING_PORT_7947_UDP_ADDR", "10.0.0.1"),
            ("STARLING_SEEDS_SERVICE_HOST", "10.0.0.1"),
            ("STARLING_SEEDS_PORT_7947_UDP", "udp://10.0.0.1:7947"),
        ];
        assert!(Files::new("").load_with(&names, &[]).is_ok());
    }

    #[test]
    fn invalid_flag_or_variable_does_not_hide_errors_in_files() {
        let files = Files::new("[node]\nshards = 0\n[meshh]\n");
        let error = files
            .load_with(&[("STARLING_NODE_ZNOE", "x")], &["node.nmae=x", "mesh.seeds=foo"])
            .unwrap_err()
            .to_string();
        for mistake in ["'nmae'", "mesh.seeds", "'znoe'", "node.shards", "meshh"] {
            assert!(error.contains(mistake), "{mistake}: {error}");
        }
        assert_eq!(Files::new("").load_with(&[], &["node.nmae=x"]).unwrap_err().problems().len(), 1);
    }

    #[test]
    fn invalid_variables_and_flags_are_errors() {
        let cases = [
            ("STARLING_NODE_NMAE", "x", "STARLING_NODE_NMAE: node has no key 'nmae'\n  hint: did you mean 'name'?"),
            ("STARLING_NOD_NAME", "x", "STARLING_NOD_NAME: no section is called 'nod'\n  hint: did you mean 'node'?"),
            (
                "STARLING_SERVICE_NAME",
                "x",
                "STARLING_SERVICE_NAME: a [[service]] cannot be set here\n  hint: write it into a file, for example in conf.d/",
            ),
            (
                "STARLING_MESH_QUIC_PORT",
                "many",
                "STARLING_MESH_QUIC_PORT: mesh.quic_port: 'many' is not a whole number\n  hint: write a number from 1 to 65535",
            ),
        ];
        let files = Files::new("");
        for (name, value, expected) in cases {
            assert_eq!(files.load_with(&[(name, value)], &[]).unwrap_err().to_string(), expected);
        }
        for (flag, expected) in [
            ("node.name", "--set: 'node.name' is not KEY=VALUE\n  hint: write --set node.zone=eu-1a"),
            ("node.nam=x", "--set: node has no key 'nam'\n  hint: did you mean 'name'?"),
            (
                "dns.listen=53",
                "--set: dns.listen: '53' is not an address\n  hint: did you mean 127.0.0.1:53? (off for none)",
            ),
            ("log.level=\"debug\"", "--set: log.level: '\"debug\"' has quotes around it\n  hint: did you mean debug?"),
        ] {
            assert_eq!(files.load_with(&[], &[flag]).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn missing_file_is_an_error_that_lists_other_files() {
        let files = Files::new("");
        let sources = Sources { file: Some(files.path("none.toml")), ..Sources::default() };
        let error = load(&sources, &host()).unwrap_err();
        assert_eq!(error.problems().len(), 1);
        assert!(error.to_string().contains("none.toml: cannot be read: No such file"), "{error}");
        assert!(error.to_string().contains("has starling.toml: name the file with -c FILE"), "{error}");
    }

    #[test]
    fn broken_link_in_conf_d_is_reported_with_its_target() {
        let files = Files::new("").with("conf.d/a.toml", "");
        std::os::unix::fs::symlink("/nowhere/b.toml", files.path("conf.d/b.toml")).unwrap();
        let error = files.errors();
        assert!(
            error.contains("conf.d/b.toml: cannot be read") && error.contains("a link to /nowhere/b.toml"),
            "{error}"
        );
    }

    #[test]
    fn misnamed_files_and_variables_cause_warnings() {
        let files =
            ["a.toml.txt", "b.conf", "c.TOML", "README", "d.toml.bak", "e.toml.dpkg-old", "f.toml.disabled", ".g.toml"];
        let files = files.iter().fold(Files::new(""), |files, name| files.with(&format!("conf.d/{name}"), "x"));
        let warnings = files.warnings(&[
            ("STARLING_SEEDS", "10.0.0.1:7947"),
            ("STARLING_LOGLEVEL", "debug"),
            ("STARLING_DATA_DIR", "/data"),
            ("STARLING_TIMEOUT", "5s"),
            ("starling_log_level", "debug"),
            ("Starling_Config", "/etc/starling.toml"),
            ("STARLING_admin", "/run/starling.sock"),
            ("starling_bin", "target/debug/starling"),
            ("STARLING_BIN", "target/debug/starling"),
            ("STARLING_NAME_SERVICE_HOST", "10.0.0.1"),
        ]);
        for (start, end) in [
            ("conf.d/a.toml.txt: is not read", "name it a.toml, or a.toml.txt.disabled to ignore it"),
            ("conf.d/b.conf: is not read", "name it b.toml, or b.conf.disabled to ignore it"),
            ("conf.d/c.TOML: is not read", "name it c.toml, or c.TOML.disabled to ignore it"),
            ("STARLING_SEEDS: is not read", "did you mean STARLING_MESH_SEEDS?"),
            ("STARLING_LOGLEVEL: is not read", "did you mean STARLING_LOG_LEVEL?"),
            ("STARLING_DATA_DIR: is not read", "did you mean STARLING_NODE_DATA_DIR?"),
            ("STARLING_TIMEOUT: is not read", "did you mean STARLING_DEFAULTS_TIMEOUT?"),
            ("starling_log_level: is not read", "did you mean STARLING_LOG_LEVEL?"),
            ("Starling_Config: is not read", "did you mean STARLING_CONFIG?"),
            ("STARLING_admin: is not read", "did you mean STARLING_ADMIN?"),
        ] {
            assert!(
                warnings.iter().any(|warning| warning.starts_with(start) && warning.ends_with(end)),
                "{start}: {warnings:#?}"
            );
        }
        assert_eq!(warnings.len(), 10, "{warnings:#?}");
    }

    #[test]
    fn directory_in_conf_d_is_reported_as_a_directory() {
        let warnings = Files::new("").with("conf.d/sub/a.toml", "").warnings(&[]);
        let hint = "move its files into conf.d, or name it sub.disabled to ignore them";
        assert_eq!(warnings, [format!("conf.d/sub: is not read: it is a directory  hint: {hint}")]);
        let error = Files::new("").with("conf.d/sub.toml/a.toml", "").errors();
        assert!(error.contains("hint: move its files into conf.d, and remove it"), "{error}");
    }

    #[test]
    fn wrong_encoding_is_reported_and_any_line_ending_is_accepted() {
        let text = "[node]\nname = 'web-1' # Z\u{fc}rich\n";
        let load = |bytes: Vec<u8>| {
            let files = Files::new("");
            std::fs::write(files.path("starling.toml"), bytes).unwrap();
            let actual = files.load().map(|loaded| loaded.config.node.name).map_err(|error| error.to_string());
            actual.map_err(|error| files.relative(&error))
        };
        let good = Ok("web-1".to_owned());
        assert_eq!(load(format!("\u{feff}{text}").into_bytes()), good);
        assert_eq!(load(text.replace('\n', "\r").into_bytes()), good);
        assert_eq!(load(text.replace('\n', "\r\n").into_bytes()), good);
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(load(utf16), Err("starling.toml: cannot be read: it is UTF-16: save it as UTF-8".to_owned()));
        let error = load(text.chars().map(|character| character as u8).collect()).unwrap_err();
        assert!(error.starts_with("starling.toml:2: cannot be read: line 2 is not UTF-8"), "{error}");
    }
}
