//! Queries of a sidecar to the webhook, which watches the API server for it. A TCP connection carries one query and one
//! response, each a line of JSON. Sidecars outlive upgrades, so fields are only ever added.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_documents::{Hash, PublicKey, Signer};
use starling_proto::ServiceName;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::objects::Offer;

pub(crate) const PORT: u16 = 4190;
/// Maximum time for which the webhook waits for a change.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(10);
/// In bytes.
const MAX_RESPONSE: u64 = 4 << 20;

/// `protocol` is the sidecar's [`starling_proto::release::PROTOCOL`], or 0 from 0.5.0. [`Self::Service`] has no room for it,
/// because a webhook of 0.5.0 accepts only a name there.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Query {
    /// The response is a [`ServiceEntry`], or `null` if calls must stay direct.
    Service(ServiceName),
    /// The response is a [`PodEntry`], as soon as that differs from `known`. It is `null` for an unknown pod.
    Pod {
        namespace: String,
        uid: String,
        known: Option<PodEntry>,
        #[serde(default)]
        protocol: u32,
    },
    /// The response is [`SignedRules`], as soon as their hash differs from `known`. It is `null` for an unknown pod.
    Ingress {
        namespace: String,
        uid: String,
        nonce: Hash,
        known: Option<Hash>,
        #[serde(default)]
        protocol: u32,
    },
}
starling_proto::until_protocol!(6, "delete `serde(default)` from `protocol` in both queries");

/// The JSON of a pod's ingress rules. The signature also covers the query, so that no response can be replayed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SignedRules {
    rules: String,
    signature: String,
}

impl SignedRules {
    pub(crate) fn new(rules: String, uid: &str, nonce: Hash, key: &dyn Signer) -> Self {
        Self { signature: BASE64_STANDARD.encode(key.sign(&message(&rules, uid, nonce))), rules }
    }

    /// The rules, if this key has signed them for this query.
    pub(super) fn verify(self, uid: &str, nonce: Hash, key: PublicKey) -> Option<String> {
        let signature = BASE64_STANDARD.decode(&self.signature).ok()?;
        key.verify(&message(&self.rules, uid, nonce), &signature).then_some(self.rules)
    }
}

fn message(rules: &str, uid: &str, nonce: Hash) -> Vec<u8> {
    [nonce, Hash::of(uid.as_bytes()), Hash::of(rules.as_bytes())].map(|hash| hash.0).concat()
}

/// A pod with a sidecar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodEntry {
    pub(crate) is_ready: bool,
    /// `None` unless a Service with a selector has the name under which the pod is offered.
    pub(crate) selection: Option<Selection>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selection {
    pub(crate) service: String,
    /// `None` if the Service does not lead to the pod.
    pub(crate) offer: Option<Offer>,
}

/// A Service whose calls may go through the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceEntry {
    pub(crate) target: ServiceName,
    pub(crate) ports: Vec<u16>,
    /// The pods that kube-proxy sends connections to.
    pub(crate) ready_pods: BTreeSet<IpAddr>,
    /// Pods with a sidecar that the Service does not select. They may still offer the service, because they do not
    /// follow its selector.
    pub(crate) other_pods: BTreeSet<IpAddr>,
    /// The Service's pods, including those that are not ready.
    pub(crate) listed_pods: BTreeSet<IpAddr>,
    /// The Service has a selector and is not replicated, so its pods may have other data than instances elsewhere.
    pub(crate) may_have_data: bool,
}

impl Query {
    pub(super) async fn send<T: DeserializeOwned>(&self, webhook: &str, timeout: Duration) -> io::Result<T> {
        let exchange = async {
            let mut stream = TcpStream::connect((webhook, PORT)).await?;
            write_line(&mut stream, serde_json::to_vec(self)?).await?;
            read_line(&mut stream, MAX_RESPONSE).await
        };
        tokio::time::timeout(timeout, exchange).await?
    }
}

pub(crate) async fn read_line<T: DeserializeOwned>(stream: &mut TcpStream, max_bytes: u64) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(max_bytes)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

pub(crate) async fn write_line(stream: &mut TcpStream, mut json: Vec<u8>) -> io::Result<()> {
    json.push(b'\n');
    stream.write_all(&json).await
}

#[cfg(test)]
mod tests {
    use starling_identity::SigningKey;

    use super::*;

    #[test]
    fn queries_of_0_5_0_have_protocol_0() {
        let pod = serde_json::json!({"pod": {"namespace": "shop", "uid": "a", "known": null}});
        let ingress =
            serde_json::json!({"ingress": {"namespace": "shop", "uid": "a", "nonce": Hash([1; 32]), "known": null}});

        assert!(matches!(serde_json::from_str(&pod.to_string()), Ok(Query::Pod { protocol: 0, .. })));
        assert!(matches!(serde_json::from_str(&ingress.to_string()), Ok(Query::Ingress { protocol: 0, .. })));
    }

    #[test]
    fn rules_count_only_for_their_query_and_with_the_key_of_the_webhook() {
        let key = SigningKey::generate();
        let [nonce, other] = [Hash([1; 32]), Hash([2; 32])];
        let signed = || SignedRules::new("{}".to_owned(), "uid", nonce, &key);

        assert_eq!(signed().verify("uid", nonce, key.public_key()).as_deref(), Some("{}"));
        assert_eq!(signed().verify("uid", other, key.public_key()), None);
        assert_eq!(signed().verify("other", nonce, key.public_key()), None);
        assert_eq!(signed().verify("uid", nonce, SigningKey::generate().public_key()), None);
        assert_eq!(SignedRules { rules: "[]".to_owned(), ..signed() }.verify("uid", nonce, key.public_key()), None);
    }
}
