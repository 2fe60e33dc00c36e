//! The chained CNI plugin (CNI specification 1.1): holds a new pod back until the node agent has captured it. It has no
//! credentials, and talks only to the agent's socket.

pub(crate) mod executable;
pub(crate) mod install;
pub(crate) mod kernel;
mod removal;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use serde_json::{Value, json};

pub use self::executable::script_arguments;
use self::install::result_files;
pub use self::removal::clean_node;
use crate::node_socket::{self, Request, Sandbox};
use crate::plan::Plan;

/// The network namespaces of pods, on the node and in the agent's container.
pub(crate) const NETNS_DIR: &str = "/run/netns";
/// Maximum wait for the agent. The kubelet then tries again, but only after ten seconds or more.
const AGENT_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout of a request; longer than the agent's own wait for an unknown pod.
const ADD_TIMEOUT: Duration = Duration::from_secs(10);
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time without an agent pod after which the installation counts as removed.
const ABSENCE: Duration = Duration::from_secs(20);
/// Replaces [`ABSENCE`] after an agent has stopped for a successor.
const ABSENCE_AFTER_STOP: Duration = Duration::from_mins(5);
/// File that the active agent has locked.
pub(crate) const LOCK: &str = "agent.lock";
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
        if !Plan::peek(&dirs.state_dir).must_wait(uid, namespace) {
            return Ok(());
        }

        if is_agent_expected(dirs) {
            agent_seen = Instant::now();
        } else if agent_seen.elapsed() > ABSENCE {
            // This node was off when the chart was uninstalled.
            if let Err(error) = clean_node(dirs) {
                eprintln!("starling: {error:#}");
            }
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

/// The network namespaces that the runtime has created, by the UID of their pod. A pod's address does not identify
/// one: after a reboot, the API server still shows an address that another pod may have by now.
pub(crate) fn sandboxes(dirs: &NodeDirs, exists: impl Fn(&Sandbox) -> bool) -> BTreeMap<String, Sandbox> {
    let mut containers = BTreeMap::<_, Vec<Value>>::new();
    for path in result_files(dirs) {
        // The runtime may be writing or deleting the file.
        let Ok(text) = fs::read(&path) else { continue };
        let Ok(cached) = serde_json::from_slice::<Value>(&text) else { continue };
        containers.entry(cached["containerId"].to_string()).or_default().push(cached);
    }

    let found = containers.values().filter_map(|results| sandbox_of(results));
    found.filter(|(_, sandbox)| exists(sandbox)).collect()
}

/// A sandbox has one cached result for each interface. With containerd 1.7 and Calico up to 3.30, only that of loopback names
/// the network namespace.
fn sandbox_of(results: &[Value]) -> Option<(String, Sandbox)> {
    let mut arguments = results.iter().filter_map(|cached| cached["cniArgs"].as_array()).flatten();
    let uid = arguments.find(|pair| pair[0] == "K8S_POD_UID")?[1].as_str()?;

    let interfaces = results.iter().filter_map(|cached| cached["result"]["interfaces"].as_array()).flatten();
    let paths = results.iter().map(|cached| &cached["netns"]).chain(interfaces.map(|interface| &interface["sandbox"]));
    let netns = paths.filter_map(Value::as_str).find(|path| !path.is_empty())?;

    let ips = results.iter().flat_map(|cached| Sandbox::new(netns, &cached["result"]).ips).collect();
    Some((uid.to_owned(), Sandbox { ips, ..Sandbox::new(netns, &Value::Null) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn node() -> (tempfile::TempDir, NodeDirs) {
        let root = tempfile::tempdir().unwrap();
        let [state_dir, cni_conf_dir, bin, _] = ["starling", "net.d", "bin", "results"].map(|name| {
            fs::create_dir(root.path().join(name)).unwrap();
            root.path().join(name)
        });
        let kubelet_dir = root.path().to_owned();
        (root, NodeDirs { state_dir, cni_conf_dir, cni_bin_dir: vec![bin], kubelet_dir })
    }

    #[test]
    fn sandbox_from_before_a_reboot_is_ignored() {
        let (root, dirs) = node();
        for (file, netns, ip) in [("a", "old", "10.0.0.2/24"), ("b", "new", "127.0.0.1/8"), ("c", "new", "10.0.0.3/24")]
        {
            let result =
                json!({"interfaces": [{}, {"sandbox": format!("/var/run/netns/{netns}")}], "ips": [{"address": ip}]});
            let cached = json!({"containerId": netns, "cniArgs": [["K8S_POD_UID", "uid"]], "result": result});
            fs::write(root.path().join("results").join(file), cached.to_string()).unwrap();
        }
        let ips = ["127.0.0.1", "10.0.0.3"].map(|ip| ip.parse().unwrap()).into();
        assert_eq!(sandboxes(&dirs, |sandbox| sandbox.netns == "new")["uid"], Sandbox { netns: "new".to_owned(), ips });
    }

    #[test]
    fn address_is_found_with_each_version_of_containerd_and_calico() {
        let path = "/var/run/netns/cni-1";
        let loopback = json!({"interfaces": [{"name": "lo", "sandbox": path}], "ips": [{"address": "127.0.0.1/8"}]});
        let ips = json!([{"version": "4", "address": "192.168.7.5/32"}]);
        let calico_3_30 = json!({"interfaces": [{"name": "cali0123456789a"}], "ips": ips});
        let calico_3_31 =
            json!({"interfaces": [{"name": "cali0123456789a"}, {"name": "eth0", "sandbox": path}], "ips": ips});

        // containerd 2 adds `netns`, and may set up loopback without a plugin.
        let cases = [
            (Value::Null, vec![&loopback, &calico_3_30]),
            (Value::Null, vec![&loopback, &calico_3_31]),
            (path.into(), vec![&loopback, &calico_3_30]),
            (path.into(), vec![&calico_3_30]),
        ];
        for (netns, results) in cases {
            let (root, dirs) = node();
            for (index, result) in results.iter().enumerate() {
                let arguments = [["IgnoreUnknown", "1"], ["K8S_POD_UID", "uid"]];
                let cached = json!({"kind": "cniCacheV1", "containerId": "c1", "netns": netns, "cniArgs": arguments, "result": result});
                fs::write(root.path().join(format!("results/{index}")), cached.to_string()).unwrap();
            }

            let sandbox = &sandboxes(&dirs, |_| true)["uid"];
            assert_eq!(sandbox.netns, "cni-1");
            assert!(sandbox.ips.contains(&[192, 168, 7, 5].into()), "{netns} {results:?}");
        }
    }
}
