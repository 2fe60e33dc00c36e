//! The state of an ingress for claimed names: the service and the certificate of each, and the open challenges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_connection::edge::ServerCertificate;
use starling_proto::ServiceName;
use starling_proto::mesh::v1::AcmeChallenge;

/// The path of a challenge before its token (RFC 8555, section 8.3).
pub(crate) const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Time for which a challenge is served. It is longer than an ACME order may take.
const CHALLENGE_TTL: Duration = Duration::from_mins(10);
const MAX_CHALLENGES: usize = 4_096;
/// Maximum size of a key authorization, in bytes. Real ones have about 90.
const MAX_KEY_AUTHORIZATION: usize = 512;

/// The services behind a public name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The service that gets the requests.
    pub owner: ServiceName,
    /// The only other service that claims the name and may do so. It gets the requests that the owner cannot take.
    pub successor: Option<ServiceName>,
}

/// The sites, certificates and ACME challenges of an ingress, by host name in lower case.
#[derive(Debug, Default)]
pub struct PublicSites {
    sites: ArcSwap<BTreeMap<String, Site>>,
    certificates: ArcSwap<BTreeMap<String, ServerCertificate>>,
    /// The response and its expiry, by host and token.
    challenges: Mutex<BTreeMap<(String, String), (String, Instant)>>,
}

impl PublicSites {
    /// Replaces the services that get the requests for each name.
    pub fn set_sites(&self, sites: BTreeMap<String, Site>) {
        self.sites.store(Arc::new(sites));
    }

    /// Whether this service gets the requests for some name.
    pub fn leads_to(&self, service: &str) -> bool {
        self.sites.load().values().any(|site| site.owner.to_string() == service)
    }

    /// Sets the certificate of `host` for later handshakes, or removes it with `None`.
    pub fn set_certificate(&self, host: &str, certificate: Option<&ServerCertificate>) {
        self.certificates.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            match certificate {
                Some(certificate) => all.insert(host.to_owned(), certificate.clone()),
                None => all.remove(host),
            };
            all
        });
    }

    /// Answers a challenge for some minutes.
    pub fn add_challenge(&self, challenge: AcmeChallenge, now: Instant) -> Result<(), &'static str> {
        let AcmeChallenge { host, token, key_authorization } = challenge;
        let is_base64 = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let is_valid = key_authorization
            .split_once('.')
            .is_some_and(|(start, thumbprint)| start == token && is_base64(start) && is_base64(thumbprint));
        if !is_valid || key_authorization.len() > MAX_KEY_AUTHORIZATION {
            return Err("the challenge is malformed");
        }

        let mut challenges = self.challenges.lock();
        challenges.retain(|_, (_, expiry)| now < *expiry);
        if challenges.len() >= MAX_CHALLENGES {
            return Err("too many challenges are open");
        }
        challenges.insert((host, token), (key_authorization, now + CHALLENGE_TTL));
        Ok(())
    }

    pub(crate) fn services(&self) -> Vec<ServiceName> {
        self.sites.load().values().flat_map(|site| site.successor.iter().chain([&site.owner])).cloned().collect()
    }

    pub(crate) fn site(&self, host: &str) -> Option<Site> {
        self.sites.load().get(&host.to_ascii_lowercase()).cloned()
    }

    /// The certificate for a server name, which rustls reports in lower case. A client without a server name, such as a load
    /// balancer, gets the first certificate.
    pub(crate) fn certificate(&self, server_name: Option<&str>) -> Option<ServerCertificate> {
        let certificates = self.certificates.load();
        server_name.map_or_else(|| certificates.values().next(), |name| certificates.get(name)).cloned()
    }

    pub(crate) fn key_authorization(&self, host: &str, token: &str, now: Instant) -> Option<String> {
        let challenges = self.challenges.lock();
        let (response, expiry) = challenges.get(&(host.to_ascii_lowercase(), token.to_owned()))?;
        (now < *expiry).then(|| response.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenge(key_authorization: &str) -> AcmeChallenge {
        AcmeChallenge { host: "a.example".into(), token: "t".into(), key_authorization: key_authorization.into() }
    }

    #[test]
    fn challenge_is_answered_only_for_its_host_and_until_it_expires() {
        let sites = PublicSites::default();
        let now = Instant::now();
        sites.add_challenge(challenge("t.key"), now).unwrap();

        assert_eq!(sites.key_authorization("A.example", "t", now).as_deref(), Some("t.key"));
        assert_eq!(sites.key_authorization("b.example", "t", now), None);
        assert_eq!(sites.key_authorization("a.example", "t", now + CHALLENGE_TTL), None);
    }

    #[test]
    fn peer_cannot_publish_other_content() {
        for text in ["t.<script>", "other.key", "t", &format!("t.{}", "k".repeat(600))] {
            assert!(PublicSites::default().add_challenge(challenge(text), Instant::now()).is_err(), "{text}");
        }
    }
}
