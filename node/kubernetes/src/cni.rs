//! The chained CNI plugin (CNI specification 1.1): holds a new pod back until the node agent has captured it. It has no
//! credentials, and talks only to the agent's socket.
//!
//! Its files on a node are the plugin, its entry in the configuration of the main plugin, and the results that the
//! container runtime keeps.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::node_socket::{self, Request, Sandbox};
use crate::plan::Plan;
use crate::replace_file;

/// Maximum wait for the agent. The kubelet then tries again, but only after ten seconds or more.
const AGENT_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout of a request; longer than the agent's own wait for an unknown pod.
const ADD_TIMEOUT: Duration = Duration::from_secs(10);
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time without a pod of the agent after which the installation counts as removed,
const ABSENCE: Duration = Duration::from_secs(20);
/// and the same after an agent has stopped for a successor.
const ABSENCE_AFTER_STOP: Duration = Duration::from_mins(5);
/// File that an agent writes when it stops for a successor.
pub(crate) const STOPPED: &str = "stopped";
/// A volume that only pods of the agent have, below their directory of the kubelet.
const AGENT_VOLUME: &str = "volumes/kubernetes.io~projected/starling-node-token";
/// Error code "Try again later".
const TRY_AGAIN: u32 = 11;
/// Error code "Failed to decode content".
const MALFORMED: u32 = 6;
/// Maximum size of the configuration on stdin, in bytes.
const MAX_CONFIG: u64 = 4 << 20;

/// Directories of a node.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct NodeDirs {
    /// State of the node agent. The results of the runtime's CNI calls are in `results` beside it
    #[arg(long, value_name = "DIR", default_value = "/var/lib/cni/starling")]
    pub state_dir: PathBuf,
    /// CNI configuration
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub cni_conf_dir: PathBuf,
    /// CNI plugins; of several directories, the one with the main plugin is used
    #[arg(long, value_name = "DIR", default_values = ["/opt/cni/bin", "/opt/lib/cni"])]
    pub cni_bin_dir: Vec<PathBuf>,
    /// Root directory of the kubelet
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
    pub kubelet_dir: PathBuf,
}

impl NodeDirs {
    /// The results that the runtime keeps of its CNI calls.
    pub(crate) fn results_dir(&self) -> PathBuf {
        self.state_dir.with_file_name("results")
    }
}

/// Handles the call in the environment and on stdin. Returns the output; `Err` for a failure.
pub fn run(dirs: &NodeDirs) -> Result<Option<Value>, Value> {
    let variable = |name: &str| env::var(name).unwrap_or_default();
    let command = variable("CNI_COMMAND");
    if command.is_empty() {
        return Err(json!({"code": 4, "msg": "CNI_COMMAND is not set: the container runtime runs this command"}));
    }
    let config = serde_json::from_reader::<_, Value>(io::stdin().take(MAX_CONFIG));
    let version = config.as_ref().ok().and_then(|config| config["cniVersion"].as_str()).unwrap_or("1.0.0").to_owned();
    let error =
        |code: u32, text: String| json!({"cniVersion": version, "code": code, "msg": format!("starling: {text}")});
    let netns = variable("CNI_NETNS");
    match &*command {
        "VERSION" => {
            let supported = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
            Ok(Some(json!({"cniVersion": version, "supportedVersions": supported})))
        }
        "ADD" => {
            let config = config.map_err(|cause| error(MALFORMED, cause.to_string()))?;
            let mut result = config["prevResult"].as_object().cloned().unwrap_or_default();
            result.insert("cniVersion".to_owned(), version.clone().into());
            let sandbox = Sandbox::new(&netns, &config["prevResult"]);
            add(dirs, &variable("CNI_ARGS"), sandbox).map_err(|cause| error(TRY_AGAIN, cause))?;
            Ok(Some(result.into()))
        }
        // A pod can always be deleted. An agent that misses this finds the namespace gone.
        "DEL" => {
            let request = Request::Delete { netns: Sandbox::new(&netns, &Value::Null).netns };
            let _ = node_socket::request(&dirs.state_dir, &request, DELETE_TIMEOUT);
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// `arguments`: `KEY=VALUE` pairs with semicolons between them.
fn add(dirs: &NodeDirs, arguments: &str, sandbox: Sandbox) -> Result<(), String> {
    let arguments: BTreeMap<_, _> = arguments.split(';').filter_map(|pair| pair.split_once('=')).collect();
    // Other containers of the host may use the same network.
    let (Some(&uid), Some(&namespace)) = (arguments.get("K8S_POD_UID"), arguments.get("K8S_POD_NAMESPACE")) else {
        return Ok(());
    };
    let request = Request::Add { uid: uid.to_owned(), namespace: namespace.to_owned(), sandbox };
    let started = Instant::now();
    let mut agent_seen = started;
    loop {
        let cause = match node_socket::request(&dirs.state_dir, &request, ADD_TIMEOUT) {
            Ok(response) => return response,
            Err(cause) => cause,
        };
        if !Plan::load(&dirs.state_dir).must_wait(uid, namespace) {
            return Ok(());
        }
        if is_agent_expected(dirs) {
            agent_seen = Instant::now();
        } else if agent_seen.elapsed() > ABSENCE {
            // This node was off when the chart was uninstalled.
            uninstall(dirs);
            let _ = fs::remove_dir_all(&dirs.state_dir);
            return Ok(());
        }
        if started.elapsed() > AGENT_TIMEOUT {
            return Err(format!(
                "the node agent does not respond ({cause}); see its pod of the DaemonSet starling-node"
            ));
        }
        thread::sleep(RETRY_DELAY);
    }
}

/// Whether this node has a pod of the agent, or is about to get one. True if that is unknown.
fn is_agent_expected(dirs: &NodeDirs) -> bool {
    let age = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok()?.elapsed().ok();
    let Ok(pods) = fs::read_dir(dirs.kubelet_dir.join("pods")) else { return true };
    age(&dirs.state_dir.join(STOPPED)).is_some_and(|age| age < ABSENCE_AFTER_STOP)
        || pods.flatten().any(|pod| pod.path().join(AGENT_VOLUME).exists())
}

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

/// Copies this program to the directory of the main plugin. Hosts have other C libraries than the image, so its loader
/// and libraries go along, and a script starts it with them.
pub(crate) fn install_plugin(dirs: &NodeDirs) -> anyhow::Result<()> {
    let (path, text) = main_config(dirs)?;
    let config: Value = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
    let main = config["plugins"][0]["type"].as_str().or_else(|| config["type"].as_str()).unwrap_or_default();
    let Some(bin_dir) = dirs.cni_bin_dir.iter().find(|dir| dir.join(main).is_file()) else {
        let searched: Vec<_> = dirs.cni_bin_dir.iter().map(|dir| dir.display().to_string()).collect();
        bail!("the CNI plugin '{main}' is not in {}; the chart's cni.binDir sets it", searched.join(" or "));
    };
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

fn result_files(dirs: &NodeDirs) -> Vec<PathBuf> {
    files(&dirs.results_dir())
}

/// The network namespaces that the runtime has created, by the UID of their pod. A pod's address does not identify
/// one: after a reboot, the API server still shows an address that another pod may have by now.
pub(crate) fn sandboxes(dirs: &NodeDirs, exists: impl Fn(&Sandbox) -> bool) -> BTreeMap<String, Sandbox> {
    let read = |path: PathBuf| {
        let cached: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let uid = cached["cniArgs"].as_array()?.iter().find(|pair| pair[0] == "K8S_POD_UID")?[1].as_str()?;
        let mut interfaces = cached["result"]["interfaces"].as_array().into_iter().flatten();
        let netns = cached["netns"].as_str().or_else(|| interfaces.find_map(|one| one["sandbox"].as_str()))?;
        Some((uid.to_owned(), Sandbox::new(netns, &cached["result"])))
    };
    let mut sandboxes = BTreeMap::<String, Sandbox>::new();
    // A pod has one result for each interface.
    for (uid, found) in result_files(dirs).into_iter().filter_map(read).filter(|(_, sandbox)| exists(sandbox)) {
        let known = sandboxes.entry(uid).or_insert_with(|| Sandbox { ips: Vec::new(), ..found.clone() });
        known.ips.extend(found.ips.iter().filter(|_| known.netns == found.netns));
    }
    sandboxes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CONFIG: &str =
        "{\r\n \"plugins\": [\r\n  {\"type\": \"bridge\", \"a\": [\"]\"]}\r\n ],\r\n \"name\": \"pods\"\r\n}";

    fn node() -> (tempfile::TempDir, NodeDirs) {
        let root = tempfile::tempdir().unwrap();
        let [state_dir, cni_conf_dir, bin, _] = ["starling", "net.d", "bin", "results"].map(|name| {
            fs::create_dir(root.path().join(name)).unwrap();
            root.path().join(name)
        });
        let kubelet_dir = root.path().to_owned();
        (root, NodeDirs { state_dir, cni_conf_dir, cni_bin_dir: vec![bin], kubelet_dir })
    }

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
        assert_eq!([io::read_to_string(running).unwrap(), fs::read_to_string(path).unwrap()], ["old", "new"]);
    }

    #[test]
    fn sandbox_from_before_a_reboot_is_ignored() {
        let (root, dirs) = node();
        for (file, netns, ip) in [("a", "old", "10.0.0.2/24"), ("b", "new", "127.0.0.1/8"), ("c", "new", "10.0.0.3/24")]
        {
            let result =
                json!({"interfaces": [{}, {"sandbox": format!("/var/run/netns/{netns}")}], "ips": [{"address": ip}]});
            let cached = json!({"cniArgs": [["K8S_POD_UID", "uid"]], "result": result});
            fs::write(root.path().join("results").join(file), cached.to_string()).unwrap();
        }
        let ips = ["127.0.0.1", "10.0.0.3"].map(|ip| ip.parse().unwrap()).into();
        assert_eq!(sandboxes(&dirs, |one| one.netns == "new")["uid"], Sandbox { netns: "new".to_owned(), ips });
    }
}
