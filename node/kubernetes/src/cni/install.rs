//! Installs and removes the CNI plugin.
//!
//! Its files on a node are the plugin, its entry in the configuration of the main plugin, and the results that the
//! container runtime keeps.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::cni::NodeDirs;
use crate::replace_file;

/// File name and `type` of the plugin.
const PLUGIN: &str = "starling-cni";
/// Directory beside it with the program and its libraries.
const PLUGIN_FILES: &str = "starling-cni.d";
/// Text that is added to the list of plugins. All other bytes of the file stay as they are.
const ENTRY: &str = r#", {"type": "starling-cni"}"#;

/// Result of [`add_entry`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Present,
    Added,
}

/// The file that the runtime uses: the first one by name.
fn main_config(dirs: &NodeDirs) -> anyhow::Result<(PathBuf, String)> {
    let dir = dirs.cni_conf_dir.display();
    let path = config_files(dirs).into_iter().next();
    let path = path.with_context(|| format!("{dir} has no CNI configuration; the chart's cni.confDir sets it"))?;
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok((path, text))
}

fn config_files(dirs: &NodeDirs) -> Vec<PathBuf> {
    let is_config =
        |path: &PathBuf| path.extension().is_some_and(|end| end == "conflist" || end == "conf" || end == "json");
    files(&dirs.cni_conf_dir).into_iter().filter(is_config).collect()
}

/// The entries of a directory, by name.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Fails if the directories are not those of the runtime. Changes nothing.
pub(crate) fn check(dirs: &NodeDirs) -> anyhow::Result<()> {
    let (path, text) = main_config(dirs)?;
    with_entry(&text).with_context(|| path.display().to_string())?;
    main_bin_dir(dirs).map(drop)
}

fn main_bin_dir(dirs: &NodeDirs) -> anyhow::Result<&PathBuf> {
    let (path, text) = main_config(dirs)?;
    let config: Value = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
    let main = config["plugins"][0]["type"].as_str().or_else(|| config["type"].as_str()).unwrap_or_default();
    let Some(bin_dir) = dirs.cni_bin_dir.iter().find(|dir| dir.join(main).is_file()) else {
        let searched: Vec<_> = dirs.cni_bin_dir.iter().map(|dir| dir.display().to_string()).collect();
        bail!("the CNI plugin '{main}' is not in {}; the chart's cni.binDir sets it", searched.join(" or "));
    };
    Ok(bin_dir)
}

/// Copies this program to the directory of the main plugin. Hosts have other C libraries than the image, so its loader
/// and libraries go along, and a script starts it with them.
pub(crate) fn install_plugin(dirs: &NodeDirs) -> anyhow::Result<()> {
    let bin_dir = main_bin_dir(dirs)?;
    let copies = bin_dir.join(PLUGIN_FILES);
    fs::create_dir_all(&copies).with_context(|| copies.display().to_string())?;
    let mut command = vec![copies.join("starling")];
    update_file(&command[0], &fs::read("/proc/self/exe")?)?;
    let maps = fs::read_to_string("/proc/self/maps")?;
    let libraries = maps.lines().filter(|line| line.contains(" r-xp ") && line.contains(".so"));
    for library in libraries.filter_map(|line| line.split_whitespace().nth(5)) {
        let name = library.rsplit('/').next().unwrap_or_default();
        update_file(&copies.join(name), &fs::read(library)?)?;
        if name.starts_with("ld-") {
            command.splice(..0, [copies.join(name), "--library-path".into(), copies.clone()]);
        }
    }
    command.push("cni".into());
    let options = [
        ("--state-dir", &dirs.state_dir),
        ("--cni-conf-dir", &dirs.cni_conf_dir),
        ("--cni-bin-dir", bin_dir),
        ("--kubelet-dir", &dirs.kubelet_dir),
    ];
    command.extend(options.into_iter().flat_map(|(option, value)| [option.into(), value.clone()]));
    let quoted = command.iter().map(|word| format!("'{}'", word.to_string_lossy().replace('\'', r"'\''")));
    let script = format!("#!/bin/sh\nexec {}\n", quoted.collect::<Vec<_>>().join(" "));
    update_file(&bin_dir.join(PLUGIN), script.as_bytes())
}

fn update_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(());
    }
    replace_file(path, content, 0o755).with_context(|| path.display().to_string())
}

/// Appends the plugin to the configuration that the runtime uses, unless it is there.
pub(crate) fn add_entry(dirs: &NodeDirs) -> anyhow::Result<Entry> {
    let (path, text) = main_config(dirs)?;
    let Some(text) = with_entry(&text).with_context(|| path.display().to_string())? else { return Ok(Entry::Present) };
    rewrite(&path, &text).with_context(|| path.display().to_string())?;
    Ok(Entry::Added)
}

fn rewrite(path: &Path, text: &str) -> std::io::Result<()> {
    replace_file(path, text.as_bytes(), fs::metadata(path)?.permissions().mode())
}

/// `None` if the configuration has the entry.
fn with_entry(text: &str) -> anyhow::Result<Option<String>> {
    #[derive(Deserialize)]
    struct List<'t> {
        #[serde(borrow, default)]
        plugins: Vec<&'t RawValue>,
    }
    let plugins = serde_json::from_str::<List<'_>>(text)?.plugins;
    let last = plugins.last().context("the file has no list of plugins to append to")?.get();
    if plugins.iter().any(|raw| serde_json::from_str(raw.get()).is_ok_and(|plugin: Value| plugin["type"] == PLUGIN)) {
        return Ok(None);
    }
    let (before, after) = text.split_at(last.as_ptr().addr() - text.as_ptr().addr() + last.len());
    Ok(Some([before, ENTRY, after].concat()))
}

/// `None` if the configuration lacks the entry.
fn without_entry(text: &str) -> Option<String> {
    if text.contains(ENTRY) {
        return Some(text.replace(ENTRY, ""));
    }
    // Another chained plugin has formatted the file anew.
    let mut config: Value = serde_json::from_str(text).ok()?;
    let plugins = config.get_mut("plugins")?.as_array_mut()?;
    plugins.remove(plugins.iter().position(|plugin| plugin["type"] == PLUGIN)?);
    Some(format!("{config:#}\n"))
}

/// Removes the entry from all configurations. That includes the copies in the results: CRI-O deletes the network of a
/// pod with the plugins that have created it.
pub(crate) fn remove_entries(dirs: &NodeDirs) {
    let in_result = |text: &str| {
        let mut result: Value = serde_json::from_str(text).ok()?;
        let config = String::from_utf8(BASE64_STANDARD.decode(result["config"].as_str()?).ok()?).ok()?;
        result["config"] = BASE64_STANDARD.encode(without_entry(&config)?).into();
        Some(result.to_string())
    };
    for path in config_files(dirs).into_iter().chain(result_files(dirs)) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        if let Some(Err(error)) = without_entry(&text).or_else(|| in_result(&text)).map(|text| rewrite(&path, &text)) {
            tracing::error!(path = %path.display(), %error, "cannot remove the CNI plugin {PLUGIN} from a file");
        }
    }
}

/// Removes the entries, and then the plugin.
pub(crate) fn uninstall(dirs: &NodeDirs) {
    remove_entries(dirs);
    for dir in &dirs.cni_bin_dir {
        // Only one of the directories has them.
        let _ = (fs::remove_file(dir.join(PLUGIN)), fs::remove_dir_all(dir.join(PLUGIN_FILES)));
    }
}

pub(super) fn result_files(dirs: &NodeDirs) -> Vec<PathBuf> {
    files(&dirs.results_dir())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cni::tests::node;

    const CONFIG: &str =
        "{\r\n \"plugins\": [\r\n  {\"type\": \"bridge\", \"a\": [\"]\"]}\r\n ],\r\n \"name\": \"pods\"\r\n}";

    #[test]
    fn uninstall_restores_the_configuration_and_its_copies() {
        let (root, dirs) = node();
        let [first, second] = ["10-a.conflist", "20-b.conflist"].map(|name| dirs.cni_conf_dir.join(name));
        for path in [&first, &second] {
            fs::write(path, CONFIG).unwrap();
        }
        assert_eq!((add_entry(&dirs).unwrap(), add_entry(&dirs).unwrap()), (Entry::Added, Entry::Present));
        let changed = fs::read_to_string(&first).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&changed).unwrap()["plugins"][1]["type"], PLUGIN);
        assert_eq!(fs::read_to_string(&second).unwrap(), CONFIG);
        let result = root.path().join("results/pods-1-eth0");
        fs::write(&result, json!({"config": BASE64_STANDARD.encode(changed)}).to_string()).unwrap();
        uninstall(&dirs);
        assert_eq!(fs::read_to_string(first).unwrap(), CONFIG);
        assert!(fs::read_to_string(result).unwrap().contains(&BASE64_STANDARD.encode(CONFIG)));
    }

    #[test]
    fn entry_is_found_after_another_plugin_has_formatted_the_file() {
        let formatted = format!("{:#}", json!({"plugins": [{"type": "bridge"}, {"type": PLUGIN}, {"type": "other"}]}));
        assert_eq!(with_entry(&formatted).unwrap(), None);
        let removed: Value = serde_json::from_str(&without_entry(&formatted).unwrap()).unwrap();
        assert_eq!(removed, json!({"plugins": [{"type": "bridge"}, {"type": "other"}]}));
    }

    #[test]
    fn plugin_is_not_installed_where_the_runtime_would_not_find_it() {
        let (_root, dirs) = node();
        fs::write(dirs.cni_conf_dir.join("10-a.conflist"), CONFIG).unwrap();
        assert!(install_plugin(&dirs).unwrap_err().to_string().contains("cni.binDir"));
    }

    #[test]
    fn running_plugin_keeps_its_file_while_it_is_replaced() {
        let (_root, dirs) = node();
        let path = dirs.cni_bin_dir[0].join(PLUGIN);
        update_file(&path, b"old").unwrap();
        // Writing to the file of a running program would fail with ETXTBSY.
        let running = fs::File::open(&path).unwrap();
        update_file(&path, b"new").unwrap();
        assert_eq!([std::io::read_to_string(running).unwrap(), fs::read_to_string(path).unwrap()], ["old", "new"]);
    }
}
