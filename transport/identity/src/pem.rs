//! Parser for certificates and keys in PEM format (RFC 7468). Errors name what the file contains instead, and how to
//! convert it.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use crate::group_key;

/// Why a file contains no usable certificate or key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PemError {
    /// Problem.
    pub reason: String,
    /// Hint for the user; empty if there is none.
    pub hint: &'static str,
}

/// All certificates of a file, at least one.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(sections(text).as_bytes()).collect();
    match found {
        // The parser silently skips a section whose first line was changed, so compare the counts.
        Ok(found) if found.len() < begun(text) => {
            let reason = format!("{} of its {} certificates can be read", found.len(), begun(text));
            Err(PemError { reason, hint: MARKERS })
        }
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(instead(text, "certificate", CERTIFICATE_LABELS)),
        Err(error) => Err(damaged("a certificate", &error)),
    }
}

fn damaged(what: &str, error: &pem::Error) -> PemError {
    let reason = match error {
        pem::Error::MissingSectionEnd { .. } => format!("{what} in it is cut off"),
        error => format!("{what} in it is damaged ({error})"),
    };
    PemError { reason, hint: "" }
}

/// The text with the markers of each section on lines of their own, as the parser needs them. People join files that do
/// not end in a newline, and copy sections out of YAML, with its indentation, or JSON, with `\n` as two characters.
pub(crate) fn sections(text: &str) -> Zeroizing<String> {
    // With sufficient capacity, so that no copy of a secret is left behind by reallocation.
    let mut sections = Zeroizing::new(String::with_capacity(2 * text.len() + 1));
    for part in lines(text).flat_map(|line| line.split(DASHES)) {
        if part.starts_with("BEGIN ") || part.starts_with("END ") {
            // Certificates had another label before RFC 7468.
            let label = part.replace(" X509 CERTIFICATE", " CERTIFICATE");
            sections.extend([DASHES, &label, DASHES, "\n"]);
        } else {
            let lines = part.split("\\n").map(|line| line.trim_end_matches("\\r"));
            lines.for_each(|line| sections.extend([line, "\n"]));
        }
    }
    sections
}

/// Lines that are not commented out.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim_start().starts_with('#'))
}

/// Number of certificates that begin in a text, also with changed hyphens: word processors replace them.
fn begun(text: &str) -> usize {
    let is_begin = |line: &str, at: usize| {
        let is_other = line[at..].starts_with("BEGIN CERTIFICATE ");
        !is_other && line[..at].ends_with(['-', '\u{2013}', '\u{2014}'])
    };
    lines(text)
        .flat_map(|line| line.match_indices("BEGIN CERTIFICATE").filter(move |(at, _)| is_begin(line, *at)))
        .count()
}

/// A certificate as a section of a file.
pub fn write_certificate(der: &[u8]) -> String {
    String::clone(&section("CERTIFICATE", der))
}

/// An Ed25519 public key as a section of a file.
pub fn write_public_key(key: &[u8; 32]) -> String {
    String::clone(&section("PUBLIC KEY", &group_key::public_key_info(key)))
}

/// A section of a file (RFC 7468).
pub(crate) fn section(label: &str, der: &[u8]) -> Zeroizing<String> {
    let body = Zeroizing::new(BASE64_STANDARD.encode(der));
    // With sufficient capacity, so that no copy of a secret is left behind by reallocation.
    let mut text = Zeroizing::new(String::with_capacity(body.len() * 65 / 64 + 2 * label.len() + 40));
    text.extend(["-----BEGIN ", label, "-----\n"]);
    for line in body.as_bytes().chunks(64) {
        text.extend(line.iter().copied().map(char::from));
        text.push('\n');
    }
    text.extend(["-----END ", label, "-----\n"]);
    text
}

/// All private keys of a file.
pub fn private_keys(text: &str) -> impl Iterator<Item = PrivateKeyDer<'static>> {
    PrivateKeyDer::pem_slice_iter(sections(text).as_bytes()).filter_map(Result::ok).collect::<Vec<_>>().into_iter()
}

/// The first private key of a file.
pub fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    // The older encryption format (RFC 1421) uses an ordinary section.
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(PemError { reason: ENCRYPTED.to_owned(), hint: DECRYPT });
    }
    PrivateKeyDer::from_pem_slice(sections(text).as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => instead(text, "private key", KEY_LABELS),
        other => damaged("the private key", &other),
    })
}

/// Index of the certificate that belongs to the key. Servers must send it first.
pub fn leaf_index(chain: &[CertificateDer<'static>], key: &Arc<dyn SigningKey>) -> Option<usize> {
    let belongs = |certificate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![certificate.clone()], Arc::clone(key)).keys_match().is_ok()
    };
    chain.iter().position(belongs)
}

/// Before and after the label of a section.
const DASHES: &str = "-----";
const MARKERS: &str =
    "each begins with the line -----BEGIN CERTIFICATE-----, with five hyphens before and after the words";
const ENCRYPTED: &str = "the key is encrypted";
const DECRYPT: &str = "remove its passphrase: `openssl pkey -in FILE -out NEW`";
const SWAPPED: &str = "are the two files swapped?";

/// Labels of sections that users mistake for a certificate: label, meaning, hint.
const CERTIFICATE_LABELS: &[(&str, &str, &str)] = &[
    ("CERTIFICATE REQUEST", "it holds a certificate request, no certificate", "have the request signed first"),
    (
        "TRUSTED CERTIFICATE",
        "its certificate is in a form of OpenSSL's own",
        "`openssl x509 -in FILE -out NEW` converts it",
    ),
    ("PKCS7", "it is PKCS#7", "`openssl pkcs7 -print_certs -in FILE -out NEW` converts it"),
    ("PRIVATE KEY", "it holds a private key, no certificate", SWAPPED),
    ("PUBLIC KEY", "it holds a public key, no certificate", ""),
];

/// Labels of sections that users mistake for a private key: label, meaning, hint.
const KEY_LABELS: &[(&str, &str, &str)] = &[
    ("ENCRYPTED PRIVATE KEY", ENCRYPTED, DECRYPT),
    ("OPENSSH PRIVATE KEY", "its key is in OpenSSH's form", "`ssh-keygen -p -m PKCS8 -f FILE` converts a copy of it"),
    ("CERTIFICATE", "it holds a certificate, no private key", SWAPPED),
    ("PUBLIC KEY", "it holds the public half of a key only", "name the private key, which is the file without .pub"),
];

/// The error for a text that lacks the `wanted` section. It names the section that the text has instead.
fn instead(text: &str, wanted: &str, labels: &[(&str, &str, &'static str)]) -> PemError {
    let begins = |label: &str| text.contains(&format!("{label}-----"));
    if let Some((_, reason, hint)) = labels.iter().find(|(label, ..)| begins(label)) {
        return PemError { reason: (*reason).to_owned(), hint };
    }
    let reason = if text.trim().is_empty() { "it is empty".to_owned() } else { format!("no {wanted} in PEM form") };
    PemError { reason, hint: "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(label: &str) -> String {
        format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n")
    }

    #[test]
    fn error_names_what_the_file_contains() {
        for (text, words) in [
            (section("PRIVATE KEY"), "holds a private key, no certificate"),
            (section("CERTIFICATE REQUEST"), "certificate request"),
            (String::new(), "empty"),
            ("hello".to_owned(), "no certificate in PEM form"),
        ] {
            assert!(certificates(&text).unwrap_err().reason.contains(words), "{text}");
        }
        let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAAA\n-----END RSA PRIVATE KEY-----\n";
        for (text, words) in [
            (section("ENCRYPTED PRIVATE KEY"), "encrypted"),
            (old.to_owned(), "encrypted"),
            (section("CERTIFICATE"), "holds a certificate, no private key"),
            (section("OPENSSH PRIVATE KEY"), "OpenSSH"),
            ("hello".to_owned(), "no private key in PEM form"),
        ] {
            assert!(private_key(&text).unwrap_err().reason.contains(words), "{text}");
        }
        assert!(certificates(&section("CERTIFICATE")).is_ok());
    }

    #[test]
    fn every_certificate_of_a_joined_or_copied_file_is_read() {
        let leaf = write_certificate(&[1; 100]);
        let issuer = write_certificate(&[2; 100]);
        let both = format!("{leaf}{issuer}");
        let der = [vec![1; 100], vec![2; 100]];
        for (how, text) in [
            ("without a newline between them", format!("{}{issuer}", leaf.trim_end())),
            ("with \\n as two characters", both.replace('\n', "\\n")),
            ("with \\r\\n as four characters, in quotes", format!("\"{}\"", both.replace('\n', "\\r\\n"))),
            ("on one line", both.replace('\n', " ")),
            ("with Windows line ends", both.replace('\n', "\r\n")),
            ("with text between them", format!("Bag Attributes\n    name: a\n{leaf}subject=/CN=b\n{issuer}")),
            (
                "with a third one commented out",
                format!("{leaf}# {}{issuer}", leaf.trim_end().replace('\n', "\n# ") + "\n"),
            ),
            ("with the old label", both.replace("CERTIFICATE", "X509 CERTIFICATE")),
            ("indented, as in YAML", format!("    {}", both.replace('\n', " \n    "))),
        ] {
            let read: Vec<_> = certificates(&text).unwrap().iter().map(|der| der.to_vec()).collect();
            assert_eq!(read, der, "{how}");
        }
        let key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----";
        assert_eq!(private_keys(&format!("{key}{key}")).count(), 2);
        assert!(private_key(&format!("{}{key}", leaf.trim_end())).is_ok());
    }

    #[test]
    fn certificate_with_a_changed_marker_is_not_passed_over() {
        let leaf = write_certificate(&[1; 100]);
        let issuer = write_certificate(&[2; 100]);
        for changed in [
            issuer.replacen('-', "", 1),
            issuer.replace("-----", "\u{2014}\u{2014}-"),
            issuer.replacen("-----", "- ---", 1),
        ] {
            let error = certificates(&format!("{leaf}{changed}")).unwrap_err();
            assert_eq!((&*error.reason, error.hint), ("1 of its 2 certificates can be read", MARKERS), "{changed}");
        }
    }
}
