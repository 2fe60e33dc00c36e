//! Backs up the mesh's documents and hosts in a Secret, if the enrollers run in the cluster. The mesh then survives the
//! loss of all its nodes (decision 48).
//!
//! The enrollers write the Secret. A new enroller reads the mounted Secret before it starts, so it never serves an empty mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kube::api::{DynamicObject, Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use starling_agent::{CheckReport, Node, Workloads};
use starling_host::task::spawn;
use starling_membership::{Documents, hosts_backup, restore_backup};

use crate::api::{self, Cluster, SECRET};

const NAME: &str = "starling-backup";
/// Hex digits of the fingerprint in the keys. A new mesh neither reads nor overwrites the backup of an earlier one.
const MESH_ID_LENGTH: usize = 16;
/// Maximum size of the unpacked documents, in bytes.
const MAX_DOCUMENTS: u64 = 256 << 20;
/// Interval of looking for new hosts, and of repeating a failed write.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// The backup of one mesh.
pub struct Backup {
    mesh_id: String,
    data_dir: PathBuf,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Secret {
    metadata: Version,
    /// In Base64.
    data: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Version {
    resource_version: Option<String>,
}

struct Content {
    documents: String,
    hosts: Vec<u8>,
}

impl Secret {
    fn get(&self, key: &str) -> Vec<u8> {
        self.data.get(key).and_then(|text| BASE64_STANDARD.decode(text).ok()).unwrap_or_default()
    }
}

impl Backup {
    /// The backup of the mesh with this fingerprint.
    #[must_use]
    pub fn new(fingerprint: &str, data_dir: PathBuf) -> Self {
        Self { mesh_id: fingerprint.chars().take(MESH_ID_LENGTH).collect(), data_dir }
    }

    fn key(&self, part: &str) -> String {
        format!("{}.{part}", self.mesh_id)
    }

    /// Fills the data directory of a new enroller from the mounted Secret. Fails if the backup is damaged.
    pub fn restore(&self, mount: &Path) -> anyhow::Result<()> {
        let packed = match fs::read(mount.join(self.key("documents"))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read?,
        };
        let documents = unpack(&packed).with_context(|| {
            format!(
                "the Secret {NAME} is damaged: restore it, or delete it to start without its policies and revocations"
            )
        })?;

        let hosts = fs::read_to_string(mount.join(self.key("hosts"))).unwrap_or_default();
        Ok(restore_backup(&self.data_dir, &documents, &hosts)?)
    }

    /// Keeps the Secret current, in the background.
    pub fn start(self, node: &Node) -> anyhow::Result<()> {
        let cluster = Cluster::connect()?;
        let api = cluster.api(SECRET, Some(cluster.namespace()));

        spawn(self.follow(api, node.membership().documents().clone(), node.workloads().clone()));
        Ok(())
    }

    async fn follow(self, api: kube::Api<DynamicObject>, documents: Documents, workloads: Workloads) {
        let mut secrets = api::mirror::<Secret>(api.clone(), &format!("metadata.name={NAME}"), "");
        let mut changes = documents.subscribe();
        let mut saved_hosts = None;
        let mut is_outdated = true;

        loop {
            let hosts = hosts_backup(&self.data_dir);
            let are_hosts_new = saved_hosts.as_ref() != Some(&hosts);
            let secret = secrets.borrow().objects.as_ref().map(|all| all.values().next().cloned().unwrap_or_default());
            let mut problem = secrets.borrow().error.clone();

            if (is_outdated || are_hosts_new)
                && let Some(secret) = secret
            {
                let result = match self.next_content(&secret, &documents, &hosts, are_hosts_new).await {
                    Some(content) => Box::pin(self.write(&api, &secret, &content)).await,
                    None => Ok(()),
                };
                is_outdated = result.is_err();
                match result {
                    Ok(()) => saved_hosts = Some(hosts),
                    // The other enroller has written first.
                    Err(error) if is_conflict(&error) => {}
                    Err(error) => problem = Some(error.to_string()),
                }
            }
            workloads.set_status(vec![report(problem)], None);

            tokio::time::sleep(MIN_WRITE_INTERVAL).await;
            tokio::select! {
                Ok(()) = secrets.changed() => is_outdated = true,
                Ok(()) = changes.changed() => is_outdated = true,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// `None` if the Secret is current. Merges it into the documents of this node first, so that a write never loses one.
    /// Saved hosts are replaced only after a change, because the lists of two enrollers may differ.
    async fn next_content(
        &self,
        secret: &Secret,
        documents: &Documents,
        own_hosts: &str,
        are_hosts_new: bool,
    ) -> Option<Content> {
        let saved = unpack(&secret.get(&self.key("documents"))).unwrap_or_default();
        let saved_lines: BTreeSet<_> = saved.lines().collect();
        let own_text = || starling_documents::to_text(documents.load().documents());

        let own = own_text();
        let own_lines: BTreeSet<_> = own.lines().collect();
        let unknown = saved_lines.difference(&own_lines).copied().collect::<Vec<_>>().join("\n");
        let (unknown, _) = starling_documents::parse(&unknown, documents.load().domain());
        if !unknown.is_empty() {
            documents.merge(unknown.iter().map(|document| document.signed().clone()).collect()).await;
        }

        // An empty list never replaces the saved one: a host that is down leaves the list, and may be the only link to the
        // others.
        let saved_hosts = secret.get(&self.key("hosts"));
        let is_newer = (are_hosts_new || saved_hosts.is_empty()) && !own_hosts.is_empty();
        let hosts = if is_newer { own_hosts.as_bytes() } else { &saved_hosts };

        let merged = own_text();
        let is_current = hosts == saved_hosts && merged.lines().all(|line| saved_lines.contains(line));
        (!is_current).then(|| Content { documents: merged, hosts: hosts.to_vec() })
    }

    async fn write(&self, api: &kube::Api<DynamicObject>, before: &Secret, content: &Content) -> anyhow::Result<()> {
        let packed = zstd::encode_all(content.documents.as_bytes(), 0)?;
        let data = json!({
            self.key("documents"): BASE64_STANDARD.encode(packed),
            self.key("hosts"): BASE64_STANDARD.encode(&content.hosts),
        });
        let metadata = json!({"name": NAME, "resourceVersion": before.metadata.resource_version});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data});

        let manager = PatchParams::apply(&format!("starling-{}", self.mesh_id)).force();
        api.patch(NAME, &manager, &Patch::Apply(secret)).await?;
        Ok(())
    }
}

fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.is_conflict())
}

fn unpack(packed: &[u8]) -> io::Result<String> {
    let mut text = String::new();
    zstd::Decoder::new(packed)?.take(MAX_DOCUMENTS).read_to_string(&mut text)?;
    Ok(text)
}

fn report(problem: Option<String>) -> CheckReport {
    match problem {
        None => CheckReport::ok("backup", format!("the Secret {NAME} has the documents of the mesh")),
        Some(problem) => CheckReport::warning(
            "backup",
            format!("the Secret {NAME} may be outdated: {problem}"),
            "it holds at most 1 MiB; `starling get all --signed` writes a backup of your own",
        ),
    }
}
