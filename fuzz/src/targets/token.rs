//! Join tokens: any text, and grants that an administrator signed who keeps to no rule.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;
use starling_documents::{Hash, Signer};
use starling_identity::{JoinToken, TokenError};
use starling_proto::mesh::v1;

use super::documents::{OWNER, domain, signer};
use super::{Run, Target, letter, of_answer};

/// Seed of the token's key.
const TOKEN: u8 = 20;

pub(super) const TARGET: Target = Target {
    name: "token",
    about: "text of join tokens, and signed grants",
    memory: 1 << 20,
    least_answers: 8,
    seeds,
    start,
};

pub(super) fn grant() -> v1::Grant {
    v1::Grant {
        key: Bytes::copy_from_slice(&signer(TOKEN).public_key().0),
        mesh: domain().to_string(),
        fingerprint: Bytes::copy_from_slice(&Hash::of(b"mesh").0),
        term: 1,
        revision: 2,
        seeds: vec!["10.0.0.1:7947".to_owned(), "dns:seed.example:7947".to_owned()],
        name: "web-*".to_owned(),
        services: vec!["shop/web".to_owned()],
        uses: 2,
        expires: 1_000,
        created: 0,
        enrollers: Vec::new(),
    }
}

/// The grant as an administrator signs it.
pub(super) fn sign(grant: &[u8]) -> v1::SignedGrant {
    let administrator = signer(OWNER);
    v1::SignedGrant {
        grant: Bytes::copy_from_slice(grant),
        key: Bytes::copy_from_slice(&administrator.public_key().0),
        signature: Bytes::copy_from_slice(&administrator.sign(&[b"starling/token/1\0", grant].concat())),
    }
}

fn text(grant: &[u8]) -> String {
    let token = v1::JoinToken { seed: Bytes::from_static(&[TOKEN; 32]), grant: Some(sign(grant)) };
    format!("starling-join-v1.{}", BASE64_URL_SAFE_NO_PAD.encode(token.encode_to_vec()))
}

/// The first byte says what follows: even a text, odd a grant.
fn seeds() -> Vec<Vec<u8>> {
    let with_enroller = v1::Grant { enrollers: vec![Bytes::from_static(&[1; 16])], ..grant() }.encode_to_vec();
    let grant = grant().encode_to_vec();
    let text = text(&grant);
    vec![
        [b"0", text.as_bytes()].concat(),
        [b"0 ", &text.as_bytes()[..40]].concat(),
        [b"1", &grant[..]].concat(),
        [b"1", &with_enroller[..]].concat(),
    ]
}

fn start() -> Run {
    let good: JoinToken = text(&grant().encode_to_vec()).parse().expect("a valid token");
    Box::new(move |input| {
        let Some((how, bytes)) = input.split_first() else { return 0 };
        let is_signed = how % 2 == 1;
        let text = if is_signed { text(bytes) } else { String::from_utf8_lossy(bytes).into_owned() };
        let answer = match text.parse::<JoinToken>() {
            Ok(token) => {
                check(&token, &text);
                assert!(is_signed || token.grant() == good.grant(), "a forged grant counts");
                let grant = token.grant();
                format!("good {} {}", letter(grant.seeds.len()), letter(grant.services.len()))
            }
            Err(TokenError::Malformed(reason)) => begin(&reason),
            Err(error) => format!("{error:?}"),
        };
        of_answer(&format!("{is_signed} {answer}"))
    })
}

/// The beginning of a reason, without parts of the input.
pub(super) fn begin(reason: &str) -> String {
    let plain = reason.split('\'').next().unwrap_or_default();
    plain.split_whitespace().take(3).collect::<Vec<_>>().join(" ")
}

/// What is read can be written, and reads as the same.
fn check(token: &JoinToken, text: &str) {
    let written = token.to_text();
    let again: JoinToken = written.parse().expect("what is written can be read");
    assert_eq!((again.grant(), &*again.to_text()), (token.grant(), &*written));
    let broken: String = text.chars().flat_map(|letter| [letter, '\n']).collect();
    assert!(broken.parse::<JoinToken>().is_ok_and(|broken| broken.grant() == token.grant()), "lines break it");
    assert_eq!(token.key().public_key(), token.grant().key);
    let name = &token.grant().name;
    if name.matches('*').count() <= 1 {
        assert!(token.grant().allows_name(&name.replace('*', "1")), "'{name}' allows no name");
    }
}
