//! A node's certificate: its name, allowed services and validity, and the reasons for refusing one, with their
//! counters.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use starling_documents::Hash;
use starling_proto::{NodeId, ServiceName, ServicePattern, ServicePatterns, SpiffeId, TraceparentMode, TrustDomain};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use crate::pem;
use crate::service_account::ServiceAccount;

/// The extension that lists services: `SEQUENCE OF UTF8String`, each `ns/<namespace>/svc/<service>`, globs allowed.
/// Under the UUID arc 2.25 (X.667), which needs no registration; see docs/decisions/0005.
pub const SERVICES_OID: &[u64] = &[2, 25, 2_179_726_146_485_910_188];
/// The extension that binds a certificate to the node's gossip key: `OCTET STRING` of 32 bytes (Ed25519).
pub const GOSSIP_KEY_OID: &[u64] = &[2, 25, 1_402_738_460_172_905_331];
/// The extension that names a pod's service account: `SEQUENCE OF UTF8String` with issuer, namespace and name.
pub(crate) const SERVICE_ACCOUNT_OID: &[u64] = &[2, 25, 3_871_406_259_718_340_527];
/// The extension that marks an ephemeral node: `OCTET STRING` with the seconds of [`PeerIdentity::forget_after`] (32 bits,
/// big-endian).
pub(crate) const EPHEMERAL_OID: &[u64] = &[2, 25, 6_898_552_231_531_520_595];
/// The extension that marks a root whose mesh began with `traceparent` off. Its value is `NULL`. The root carries this
/// setting, because a mesh may have no `Mesh` document.
pub(crate) const TRACEPARENT_OFF_OID: &[u64] = &[2, 25, 2_946_113_580_427_761_903];
/// Maximum number of services in a certificate.
pub const MAX_SERVICES: usize = 256;

/// Authenticated identity of a peer, from its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// SPIFFE id.
    pub spiffe: SpiffeId,
    /// Services that it may offer.
    pub services: ServicePatterns,
    /// Start of the certificate's validity.
    pub not_before: SystemTime,
    /// Expiry of the certificate.
    pub not_after: SystemTime,
    /// Id of its gossip key. Certificates of 0.1.0 do not name it.
    pub key: Option<NodeId>,
    /// Name of the authority that signed the certificate; empty until [`Trust::check`](crate::Trust::check) sets it.
    pub issuer: Arc<str>,
    /// SHA-256 of that authority's certificate, because authorities may share a name. It is set together with `issuer`.
    pub authority: Hash,
    /// SHA-256 of the certificate.
    pub fingerprint: Hash,
    /// Set for an ephemeral node: members forget it once it has not been up for this time.
    pub forget_after: Option<Duration>,
}

impl PeerIdentity {
    /// The identity of a peer without a certificate, which may only enroll.
    pub fn anonymous(domain: &TrustDomain) -> Self {
        Self {
            spiffe: SpiffeId::try_new(domain.clone(), "anonymous").expect("a valid name"),
            services: ServicePatterns::default(),
            not_before: SystemTime::UNIX_EPOCH,
            not_after: SystemTime::UNIX_EPOCH,
            key: None,
            issuer: "".into(),
            authority: Hash([0; 32]),
            fingerprint: Hash([0; 32]),
            forget_after: None,
        }
    }

    /// Whether the peer may offer this service, or send requests in its name.
    pub fn may_run(&self, service: &ServiceName) -> bool {
        self.services.matches(service)
    }
}

/// Parses a leaf certificate of this mesh, without verifying its chain.
pub fn read_leaf(der: &[u8], domain: &TrustDomain) -> Result<PeerIdentity, RefusedCertificate> {
    let certificate = parse(der)?;
    check_usage(&certificate)?;
    let spiffe = name(&certificate)?;
    if spiffe.trust_domain() != domain {
        let detail = format!("'{spiffe}' is not of the mesh '{domain}'");
        return Err(RefusedCertificate::new(Refusal::WrongTrustDomain, detail));
    }

    let (not_before, not_after) = validity_of(&certificate);
    Ok(PeerIdentity {
        spiffe,
        services: services(&certificate)?,
        not_before,
        not_after,
        key: gossip_key(&certificate)?,
        issuer: "".into(),
        authority: Hash([0; 32]),
        fingerprint: Hash::of(der),
        forget_after: forget_after(&certificate)?,
    })
}

/// Ed25519 public key of a certificate (DER); `None` if it has another kind.
pub fn public_key(der: &[u8]) -> Option<[u8; 32]> {
    let certificate = parse(der).ok()?;
    let info = certificate.public_key();
    // The identifier of Ed25519 (RFC 8410).
    if info.algorithm.algorithm.to_id_string() != "1.3.101.112" {
        return None;
    }
    info.subject_public_key.data[..].try_into().ok()
}

/// Validity of a certificate (DER); `None` if it cannot be parsed.
pub fn validity(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    Some(validity_of(&parse(der).ok()?))
}

fn validity_of(certificate: &X509Certificate<'_>) -> (SystemTime, SystemTime) {
    let validity = certificate.validity();
    (time(validity.not_before.timestamp()), time(validity.not_after.timestamp()))
}

/// A leaf must not be able to sign certificates (SPIFFE X509-SVID, section 5.2).
fn check_usage(certificate: &X509Certificate<'_>) -> Result<(), RefusedCertificate> {
    let bad = |detail: &str| RefusedCertificate::new(Refusal::BadCertificate, detail);
    let usage = certificate.key_usage().map_err(|error| bad(&error.to_string()))?;
    if usage.is_some_and(|usage| usage.value.key_cert_sign() || usage.value.crl_sign()) {
        return Err(bad("a node's certificate must not have the key usage keyCertSign or cRLSign"));
    }
    Ok(())
}

/// Trust domain of a node's certificate, valid or not.
pub fn read_domain(der: &[u8]) -> Result<TrustDomain, RefusedCertificate> {
    Ok(name(&parse(der)?)?.trust_domain().clone())
}

/// Node name and services of a certificate of any mesh, valid or not.
pub fn read_name_and_services(der: &[u8]) -> Result<(String, Vec<ServicePattern>), RefusedCertificate> {
    let certificate = parse(der)?;
    Ok((name(&certificate)?.node().to_owned(), services(&certificate)?.to_vec()))
}

/// Node name in the first certificate of a PEM file, valid or not; `None` if it cannot be parsed.
pub fn certificate_name(text: &str) -> Option<String> {
    let (name, _) = read_name_and_services(pem::certificates(text).ok()?.first()?).ok()?;
    Some(name)
}

/// Expiry of the first certificate of a PEM file; `None` if it cannot be parsed.
pub fn certificate_end(text: &str) -> Option<SystemTime> {
    read_end(pem::certificates(text).ok()?.first()?).ok()
}

/// Expiry of a certificate.
pub fn read_end(der: &[u8]) -> Result<SystemTime, RefusedCertificate> {
    Ok(time(parse(der)?.validity().not_after.timestamp()))
}

fn time(stamp: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(stamp).unwrap_or(0))
}

/// Reads the trust domain out of a root made by `starling ca init`: its only URI is `spiffe://<trust-domain>`.
pub fn read_root(der: &[u8]) -> Result<TrustDomain, RefusedCertificate> {
    let certificate = parse(der)?;
    let uri = only_uri(&certificate)?;
    let domain = uri
        .strip_prefix("spiffe://")
        .ok_or_else(|| RefusedCertificate::new(Refusal::BadName, format!("'{uri}' is not spiffe://<trust-domain>")))?;
    domain.parse().map_err(|error| RefusedCertificate::new(Refusal::BadName, format!("{error}")))
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, RefusedCertificate> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(RefusedCertificate::new(Refusal::BadCertificate, "bytes after the certificate")),
        Err(error) => Err(RefusedCertificate::new(Refusal::BadCertificate, error.to_string())),
    }
}

fn name(certificate: &X509Certificate<'_>) -> Result<SpiffeId, RefusedCertificate> {
    only_uri(certificate)?.parse().map_err(|error| RefusedCertificate::new(Refusal::BadName, format!("{error}")))
}

/// The one URI among the alternative names (SPIFFE X.509-SVID, section 2: exactly one).
fn only_uri<'a>(certificate: &'a X509Certificate<'_>) -> Result<&'a str, RefusedCertificate> {
    let bad = |detail: String| RefusedCertificate::new(Refusal::BadName, detail);
    let names = certificate.subject_alternative_name().map_err(|error| bad(error.to_string()))?;
    let mut uris = names.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    match (uris.next(), uris.count()) {
        (Some(uri), 0) => Ok(uri),
        (None, _) => Err(bad("no URI among the certificate's names".to_owned())),
        (Some(_), more) => Err(bad(format!("{} URIs among the certificate's names, not one", more + 1))),
    }
}

fn services(certificate: &X509Certificate<'_>) -> Result<ServicePatterns, RefusedCertificate> {
    let bad = |detail: String| RefusedCertificate::new(Refusal::BadServices, detail);
    let extension = only_extension(certificate, SERVICES_OID)
        .map_err(|Twice| bad("the list of services appears twice".to_owned()))?;
    let Some(value) = extension else { return Ok(ServicePatterns::default()) };
    let texts = read_strings(value).ok_or_else(|| bad("the list of services is malformed".to_owned()))?;
    texts.into_iter().map(|text| text.parse().map_err(|error| bad(format!("{error}")))).collect()
}

/// Id of the gossip key that the certificate names.
fn gossip_key(certificate: &X509Certificate<'_>) -> Result<Option<NodeId>, RefusedCertificate> {
    let bad = || RefusedCertificate::new(Refusal::BadCertificate, "the gossip key in it is malformed");
    match only_extension(certificate, GOSSIP_KEY_OID).map_err(|Twice| bad())? {
        Some([OCTET_STRING, 32, key @ ..]) if key.len() == 32 => Ok(Some(NodeId::from_public_key(key))),
        Some(_) => Err(bad()),
        None => Ok(None),
    }
}

fn forget_after(certificate: &X509Certificate<'_>) -> Result<Option<Duration>, RefusedCertificate> {
    let bad = || RefusedCertificate::new(Refusal::BadCertificate, "the mark of an ephemeral node in it is malformed");
    match only_extension(certificate, EPHEMERAL_OID).map_err(|Twice| bad())? {
        Some(&[OCTET_STRING, 4, a, b, c, d]) => Ok(Some(Duration::from_secs(u32::from_be_bytes([a, b, c, d]).into()))),
        Some(_) => Err(bad()),
        None => Ok(None),
    }
}

/// Encodes the value of [`EPHEMERAL_OID`] (DER).
pub(crate) fn write_forget_after(time: Duration) -> Vec<u8> {
    let mut der = Vec::new();
    write_der(&mut der, OCTET_STRING, &u32::try_from(time.as_secs()).unwrap_or(u32::MAX).to_be_bytes());
    der
}

/// The mode with which the mesh of this root (DER) began; `None` if the root is older than the setting.
pub(crate) fn initial_traceparent(root: &[u8]) -> Option<TraceparentMode> {
    let (_, certificate) = X509Certificate::from_der(root).ok()?;
    only_extension(&certificate, TRACEPARENT_OFF_OID).ok()?.map(|_| TraceparentMode::Off)
}

/// Encodes the value of [`GOSSIP_KEY_OID`] (DER).
pub fn write_gossip_key(key: &[u8]) -> Vec<u8> {
    let mut der = Vec::new();
    write_der(&mut der, OCTET_STRING, key);
    der
}

/// The service account that a pod has joined with. `None` for hosts, and for certificates that were issued before 0.2c.
pub fn read_service_account(der: &[u8]) -> Result<Option<ServiceAccount>, RefusedCertificate> {
    let malformed = || RefusedCertificate::new(Refusal::BadCertificate, "the service account in it is malformed");
    let certificate = parse(der)?;
    let Some(value) = only_extension(&certificate, SERVICE_ACCOUNT_OID).map_err(|Twice| malformed())? else {
        return Ok(None);
    };

    let texts = read_strings(value).ok_or_else(malformed)?;
    let [issuer, namespace, name] = texts[..] else { return Err(malformed()) };
    Ok(Some(ServiceAccount { issuer: issuer.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }))
}

/// Encodes the value of [`SERVICE_ACCOUNT_OID`] (DER).
pub(crate) fn write_service_account(account: &ServiceAccount) -> Vec<u8> {
    write_strings(&[&account.issuer, &account.namespace, &account.name])
}

/// An extension appears twice.
struct Twice;

/// Value of one of our own extensions.
fn only_extension<'a>(certificate: &'a X509Certificate<'_>, oid: &[u64]) -> Result<Option<&'a [u8]>, Twice> {
    let mut found = certificate.extensions().iter().filter(|extension| is_oid(extension.oid.as_bytes(), oid));
    let Some(extension) = found.next() else { return Ok(None) };
    if found.next().is_some() || !matches!(extension.parsed_extension(), ParsedExtension::UnsupportedExtension { .. }) {
        return Err(Twice);
    }
    Ok(Some(extension.value))
}

/// Does the encoded identifier equal `oid`, which is under 2.25?
fn is_oid(content: &[u8], oid: &[u64]) -> bool {
    // 2.25 is one byte, 2 * 40 + 25; the rest is base 128 (X.690, 8.19).
    let Some((first, rest)) = content.split_first() else { return false };
    let Some((last, high)) = rest.split_last() else { return false };
    let is_single_arc = high.iter().all(|byte| byte & 0x80 != 0) && last & 0x80 == 0 && rest.len() <= 9;
    let value = rest.iter().fold(0_u64, |value, byte| (value << 7) | u64::from(byte & 0x7f));
    *first == 105 && is_single_arc && value == oid[2]
}

const SEQUENCE: u8 = 0x30;
const UTF8_STRING: u8 = 0x0c;
const OCTET_STRING: u8 = 0x04;

/// Encodes the value of [`SERVICES_OID`] (DER).
pub fn write_services(services: &[ServicePattern]) -> Vec<u8> {
    write_strings(services)
}

fn write_strings(values: &[impl fmt::Display]) -> Vec<u8> {
    let mut body = Vec::new();
    for value in values {
        write_der(&mut body, UTF8_STRING, value.to_string().as_bytes());
    }
    let mut der = Vec::new();
    write_der(&mut der, SEQUENCE, &body);
    der
}

fn write_der(out: &mut Vec<u8>, tag: u8, body: &[u8]) {
    out.push(tag);
    // 256 patterns of at most 135 bytes: a length of up to two bytes.
    let [.., high, low] = body.len().to_be_bytes();
    match body.len() {
        0..=0x7f => out.push(low),
        0x80..=0xff => out.extend([0x81, low]),
        _ => out.extend([0x82, high, low]),
    }
    out.extend_from_slice(body);
}

/// Decodes the output of [`write_strings`]; `None` if it is invalid.
fn read_strings(der: &[u8]) -> Option<Vec<&str>> {
    let (mut body, rest) = read_der(der, SEQUENCE)?;
    if !rest.is_empty() {
        return None;
    }

    let mut texts = Vec::new();
    while !body.is_empty() {
        let (text, rest) = read_der(body, UTF8_STRING)?;
        texts.push(std::str::from_utf8(text).ok()?);
        if texts.len() > MAX_SERVICES {
            return None;
        }
        body = rest;
    }
    Some(texts)
}

/// Splits off one DER element with this tag. Returns its content and the bytes after it.
fn read_der(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (len, body) = match der {
        [first, rest @ ..] if *first != tag || rest.is_empty() => return None,
        [_, len @ 0..=0x7f, body @ ..] => (usize::from(*len), body),
        [_, 0x81, len, body @ ..] if *len >= 0x80 => (usize::from(*len), body),
        [_, 0x82, high, low, body @ ..] if *high != 0 => (usize::from(u16::from_be_bytes([*high, *low])), body),
        _ => return None,
    };
    body.split_at_checked(len)
}

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $word:literal;)*) => {
        /// Why a handshake or packet was refused.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Refusal {
            $($(#[$doc])* $name,)*
        }

        impl Refusal {
            /// All reasons.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Stable name for metrics and logs.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

refusals! {
    /// No chain from the certificate to a root of this mesh.
    UnknownIssuer = "unknown-issuer";
    /// The certificate has expired.
    Expired = "expired";
    /// The certificate is not valid yet; usually a wrong clock.
    NotYetValid = "not-yet-valid";
    /// The certificate belongs to another mesh.
    WrongTrustDomain = "wrong-trust-domain";
    /// The certificate does not contain exactly one node name.
    BadName = "bad-name";
    /// The certificate's list of services is malformed.
    BadServices = "bad-services";
    /// The certificate is malformed, has an invalid signature, or is for another purpose.
    BadCertificate = "bad-certificate";
    /// An administrator has revoked the node's key.
    Revoked = "revoked";
    /// The peer sent no certificate.
    NoCertificate = "no-certificate";
    /// The peer is not the expected one.
    WrongPeer = "wrong-peer";
    /// The peer supports none of our protocols.
    NoProtocol = "no-protocol";
    /// The handshake timed out.
    Timeout = "timeout";
    /// Too many concurrent handshakes or connections.
    TooMany = "too-many";
    /// The listener is draining.
    Draining = "draining";
    /// The peer aborted the handshake or violated the protocol.
    Aborted = "aborted";
    /// A packet that belongs to no connection of this node, or data on the TCP port that is not TLS. QUIC itself drops
    /// packets that fail to decrypt or arrive twice; those are not counted.
    UnknownPacket = "noise";
}

impl Refusal {
    /// Reason of a peer that refused this node's certificate with a TLS alert (RFC 8446, section 6.2).
    pub const fn from_alert(alert: u8) -> Self {
        match alert {
            42 | 43 | 46 => Self::BadCertificate,
            44 => Self::Revoked,
            45 => Self::Expired,
            48 => Self::UnknownIssuer,
            _ => Self::Aborted,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A refused certificate, with details.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {detail}")]
pub struct RefusedCertificate {
    /// Reason.
    pub reason: Refusal,
    /// Details.
    pub detail: String,
    is_of_removed_authority: bool,
}

impl RefusedCertificate {
    /// Whether it is from this mesh, but its authority was removed.
    pub fn is_of_removed_authority(&self) -> bool {
        self.is_of_removed_authority
    }

    /// A refused certificate with this reason.
    pub fn new(reason: Refusal, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), is_of_removed_authority: false }
    }

    /// The certificate was issued by the removed authority with this name.
    pub(crate) fn of_removed_authority(name: &str) -> Self {
        let detail = format!("it was issued by the removed authority '{name}'");
        Self { reason: Refusal::UnknownIssuer, detail, is_of_removed_authority: true }
    }

    /// The node's key is revoked.
    pub fn revoked(node: &impl fmt::Display) -> Self {
        Self::new(Refusal::Revoked, format!("an administrator has revoked the key of {node}"))
    }
}

/// Counters of refused handshakes and unknown packets since the start, by reason. Shared by the worker threads of a
/// node.
#[derive(Debug, Default)]
pub struct Refusals {
    counts: [AtomicU64; Refusal::ALL.len()],
}

impl Refusals {
    /// Counts a refusal.
    pub fn count(&self, refusal: Refusal) {
        self.counts[refusal as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Number of refusals for this reason.
    pub fn get(&self, refusal: Refusal) -> u64 {
        self.counts[refusal as usize].load(Ordering::Relaxed)
    }

    /// All reasons with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (Refusal, u64)> + '_ {
        Refusal::ALL.iter().map(|refusal| (*refusal, self.get(*refusal)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rustls::AlertDescription;

    use super::*;

    #[test]
    fn service_lists_of_any_length_round_trip() {
        for count in [0, 1, 3, 5, 20, MAX_SERVICES] {
            let patterns: Vec<ServicePattern> =
                (0..count).map(|n| format!("shop/orders-{n}-*").parse().unwrap()).collect();
            let der = write_services(&patterns);
            let texts = read_strings(&der).unwrap();
            let read: Vec<ServicePattern> = texts.iter().map(|text| text.parse().unwrap()).collect();
            assert_eq!(read, patterns);
        }
    }

    #[test]
    fn service_list_with_trailing_bytes_is_refused() {
        let mut der = write_services(&["web".parse().unwrap()]);
        der.push(0);
        assert_eq!(read_strings(&der), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = read_strings(&bytes);
            let _ = is_oid(&bytes, SERVICES_OID);
            let _ = read_leaf(&bytes, &"demo.example".parse().unwrap());
        }
    }

    #[test]
    fn certificate_alerts_are_counted_by_reason() {
        let reason = |alert: AlertDescription| Refusal::from_alert(alert.into());
        for bad in [
            AlertDescription::BadCertificate,
            AlertDescription::UnsupportedCertificate,
            AlertDescription::CertificateUnknown,
        ] {
            assert_eq!(reason(bad), Refusal::BadCertificate);
        }
        assert_eq!(reason(AlertDescription::CertificateExpired), Refusal::Expired);
        assert_eq!(reason(AlertDescription::CertificateRevoked), Refusal::Revoked);
        assert_eq!(reason(AlertDescription::UnknownCA), Refusal::UnknownIssuer);
        assert_eq!(reason(AlertDescription::HandshakeFailure), Refusal::Aborted);
    }

    #[test]
    fn reasons_have_unique_names_and_counters() {
        let refusals = Refusals::default();
        for (times, refusal) in Refusal::ALL.iter().enumerate() {
            (0..times).for_each(|_| refusals.count(*refusal));
        }
        for (times, (refusal, count)) in refusals.iter().enumerate() {
            assert_eq!(count, times as u64, "{refusal}");
        }
    }
}
