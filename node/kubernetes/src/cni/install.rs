//! Installs and removes the CNI plugin.
//!
//! The installed files on a node are the plugin, its entry in the configuration of the main plugin, and the results that the
//! container runtime keeps.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::cni::NodeDirs;
use crate::cni::executable::{self, PLUGIN};
use crate::replace_file;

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
pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the directory for the plugin, or why it cannot work on this node. Changes nothing.
pub(crate) fn check(dirs: &NodeDirs) -> anyhow::Result<PathBuf> {
    let (path, text) = main_config(dirs)?;
    with_entry(&text).with_context(|| path.display().to_string())?;

    let config: Value = serde_json::from_str(&text)?;
    let main = config["plugins"][0]["type"].as_str().unwrap_or_default();
    // On k3s, a plugin is a link to a directory that the agent's container lacks.
    let Some(bin_dir) = dirs.cni_bin_dir.iter().find(|dir| dir.join(main).symlink_metadata().is_ok()) else {
        let searched: Vec<_> = dirs.cni_bin_dir.iter().map(|dir| dir.display().to_string()).collect();
        bail!("the CNI plugin '{main}' is not in {}; the chart's cni.binDir sets it", searched.join(" or "));
    };

    for dir in [&dirs.cni_conf_dir, bin_dir] {
        access(dir, AccessFlags::W_OK).map_err(|error| unwritable(dir, &error.into()))?;
    }
    ensure!(!statvfs(bin_dir)?.flags().contains(FsFlags::ST_NOEXEC), "{} is mounted noexec", bin_dir.display());
    Ok(bin_dir.clone())
}

/// Explains why the agent cannot write to a directory of its node.
pub(crate) fn unwritable(dir: &Path, error: &io::Error) -> anyhow::Error {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let hint = if is_denied { "; with SELinux, set the chart's nodeAgent.seLinuxOptions.type=spc_t" } else { "" };
    anyhow!("cannot write to {}: {error}{hint}", dir.display())
}

/// Installs the plugin beside the main one, and starts it once: a plugin that cannot start would fail every new pod.
pub(crate) fn install_plugin(dirs: &NodeDirs) -> anyhow::Result<()> {
    let bin_dir = check(dirs)?;
    let options = [
        ("--state-dir", dirs.state_dir.as_path()),
        ("--cni-conf-dir", &dirs.cni_conf_dir),
        ("--cni-bin-dir", &bin_dir),
        ("--kubelet-dir", &dirs.kubelet_dir),
    ];
    executable::write(&bin_dir, &options)?;

    executable::try_out(&bin_dir).inspect_err(|_| remove_entries(dirs))
}

/// Appends the plugin to the configuration that the runtime uses, unless it is there.
pub(crate) fn add_entry(dirs: &NodeDirs) -> anyhow::Result<Entry> {
    let (path, text) = main_config(dirs)?;
    let Some(text) = with_entry(&text).with_context(|| path.display().to_string())? else { return Ok(Entry::Present) };
    rewrite(&path, &text).with_context(|| path.display().to_string())?;
    Ok(Entry::Added)
}

fn rewrite(path: &Path, text: &str) -> io::Result<()> {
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
    let last = plugins
        .last()
        .context("the file has no list of plugins to append to, as with Multus; use sidecars on such nodes")?
        .get();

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
        executable::remove(dir);
    }
}

/// A configuration that names the plugin, or the plugin itself.
pub(super) fn leftover(dirs: &NodeDirs) -> Option<PathBuf> {
    let has_entry = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| without_entry(&text).is_some());
    let mut plugins = dirs.cni_bin_dir.iter().map(|dir| dir.join(PLUGIN));
    config_files(dirs).into_iter().find(has_entry).or_else(|| plugins.find(|path| path.exists()))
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
    fn main_plugin_may_be_a_link_that_leaves_the_container() {
        let (_root, dirs) = node();
        fs::write(dirs.cni_conf_dir.join("10-a.conflist"), CONFIG).unwrap();
        std::os::unix::fs::symlink("/missing/k3s/bin/cni", dirs.cni_bin_dir[0].join("bridge")).unwrap();
        assert_eq!(check(&dirs).unwrap(), dirs.cni_bin_dir[0]);
    }

    #[test]
    fn node_with_a_single_plugin_is_left_unchanged() {
        let (_root, dirs) = node();
        fs::write(dirs.cni_conf_dir.join("00-multus.conf"), r#"{"type": "multus-shim"}"#).unwrap();
        fs::write(dirs.cni_bin_dir[0].join("multus-shim"), "").unwrap();

        assert!(format!("{:#}", install_plugin(&dirs).unwrap_err()).contains("use sidecars"));
        assert_eq!(leftover(&dirs), None);
    }

    #[test]
    fn plugin_that_does_not_respond_loses_its_entry() {
        let (_root, dirs) = node();
        let config = dirs.cni_conf_dir.join("10-a.conflist");
        fs::write(&config, CONFIG).unwrap();
        fs::write(dirs.cni_bin_dir[0].join("bridge"), "").unwrap();
        add_entry(&dirs).unwrap();

        // The program of this test is no plugin.
        assert!(install_plugin(&dirs).unwrap_err().to_string().contains("does not start"));
        assert_eq!(fs::read_to_string(config).unwrap(), CONFIG);
    }
}
