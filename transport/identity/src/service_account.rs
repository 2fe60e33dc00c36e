//! Projected service account tokens of Kubernetes pods: JSON Web Tokens that the API server signs.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, decode_header, encode};
use serde::Deserialize;
use starling_proto::{NodeId, POD_SUFFIX, ServiceName, ServicePattern, account_label, serde_error};

use crate::group_key;

/// Audience that a token must name, so that a token for another server is not accepted. `starling:FINGERPRINT` is for one
/// mesh only.
pub const AUDIENCE: &str = "starling";
/// Maximum length of a node's name.
const MAX_NODE_NAME: usize = 63;
/// The accepted algorithms of the API server, besides [`ES512`]. Symmetric ones are excluded: they would accept a token
/// that is signed with a public key as the secret.
const ALGORITHMS: [Algorithm; 3] = [Algorithm::RS256, Algorithm::ES256, Algorithm::ES384];
/// The algorithm for keys on the curve P-521, which jsonwebtoken does not know.
const ES512: &str = "ES512";
/// Tolerance for `exp` and `nbf`, in seconds.
const LEEWAY: u64 = 30;
/// Prefix of the hashed bytes of [`Pod::id`].
const ID_DOMAIN: &[u8] = b"starling/pod/1\0";

/// A service account of a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAccount {
    /// Issuer of the cluster's tokens.
    pub issuer: String,
    /// Kubernetes namespace.
    pub namespace: String,
    /// Unique within the namespace.
    pub name: String,
}

/// A pod with a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    /// A hash of the issuer and the pod's UID. It takes the place that a join token's id has for a host.
    pub id: NodeId,
    /// Name of the pod.
    pub name: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of its service account.
    pub account: String,
    /// End of the token, in Unix seconds.
    pub expires: u64,
    /// Start of the token, in Unix seconds.
    pub issued: u64,
    /// Name of its Kubernetes node; tokens have it since Kubernetes 1.30.
    pub host: Option<String>,
}

impl Pod {
    /// Name of its node: `web-0.shop.pod`.
    #[must_use]
    pub fn node_name(&self) -> String {
        node_name(&self.name, &self.namespace)
    }

    /// Name of its node if it is a node agent: `worker-1.starling.pod`.
    #[must_use]
    pub fn node_agent_name(&self) -> Option<String> {
        Some(node_name(self.host.as_ref()?, &self.namespace))
    }
}

/// The name of a pod's node of the mesh. Names of namespaces have no dots. A long name ends with a hash after an underscore,
/// which no name of Kubernetes has.
#[must_use]
pub fn node_name(pod: &str, namespace: &str) -> String {
    let name = format!("{pod}.{namespace}");
    let limit = MAX_NODE_NAME - POD_SUFFIX.len();
    if name.len() <= limit {
        return name + POD_SUFFIX;
    }
    let hash = &NodeId::from_public_key(name.as_bytes()).to_string()[..16];
    let start: String = name.chars().take(limit - hash.len() - 1).collect();
    format!("{start}_{hash}{POD_SUFFIX}")
}

/// Name of the node that joins with this token. `None` if it names no pod.
#[must_use]
pub fn read_node_name(token: &str, is_node_agent: bool) -> Option<String> {
    let Kubernetes { namespace, pod, node, .. } = read(token)?;
    let named_after = if is_node_agent { node.or(pod) } else { pod };
    Some(node_name(&named_after?.name, &namespace))
}

/// The service that the service account of this token stands for by default.
#[must_use]
pub fn read_service(token: &str) -> Option<ServicePattern> {
    let Kubernetes { namespace, serviceaccount, .. } = read(token)?;
    Some(ServicePattern::from(&ServiceName::try_new(&namespace, &account_label(&serviceaccount.name)).ok()?))
}

/// Reads the claims of this pod's own token, without verifying it.
fn read(token: &str) -> Option<Kubernetes> {
    jsonwebtoken::dangerous::insecure_decode_claims::<Claims>(token).ok()?.kubernetes
}

/// Why a service account token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum PodTokenError {
    #[error("the key set of the issuer is no JWKS: {0}")]
    KeySet(String),
    #[error("the service account token is malformed")]
    Malformed,
    #[error("the service account token is not signed with RS256, ES256, ES384 or ES512")]
    Algorithm,
    #[error("the service account token is signed by a key that the enroller does not know: '{0}'")]
    UnknownKey(String),
    #[error("the signature of the service account token is wrong")]
    Forged,
    #[error("the service account token is of another issuer")]
    Issuer,
    #[error("the service account token is not for the audience {AUDIENCE}")]
    Audience,
    #[error("the service account token has expired")]
    Expired,
    #[error("the service account token is not valid yet")]
    NotYetValid,
    /// A claim is missing, such as the pod in a token of `kubectl create token`.
    #[error("the service account token is not bound to a pod")]
    NoPod,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    exp: u64,
    #[serde(default)]
    iat: u64,
    #[serde(rename = "kubernetes.io")]
    kubernetes: Option<Kubernetes>,
}

#[derive(Deserialize)]
struct Kubernetes {
    namespace: String,
    pod: Option<Reference>,
    node: Option<Reference>,
    serviceaccount: Reference,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    #[serde(default)]
    uid: String,
}

/// Verifies a token for any of these audiences. `key_set`: the JWKS that the API server has at `/openid/v1/jwks`.
///
/// # Errors
/// If the token is not valid now, or names no pod.
pub fn verify(token: &str, issuer: &str, audiences: &[String], key_set: &str) -> Result<Pod, PodTokenError> {
    let key_set: JwkSet =
        serde_json::from_str(key_set).map_err(|error| PodTokenError::KeySet(serde_error::describe(&error)))?;
    if let Some(id) = es512_key_id(token) {
        let (token, key) = sign_again(token, key_of(&key_set, Some(&id))?)?;
        return pod(&token, &key, Algorithm::HS256, issuer, audiences);
    }

    // An unknown algorithm, such as `none`, makes a malformed header.
    let header = decode_header(token).map_err(|_| PodTokenError::Malformed)?;
    if !ALGORITHMS.contains(&header.alg) {
        return Err(PodTokenError::Algorithm);
    }
    let key = DecodingKey::from_jwk(key_of(&key_set, header.kid.as_deref())?);
    let key = key.map_err(|error| PodTokenError::KeySet(error.to_string()))?;
    pod(token, &key, header.alg, issuer, audiences)
}

/// The pod that a token names, if signature and claims are valid.
fn pod(
    token: &str,
    key: &DecodingKey,
    algorithm: Algorithm,
    issuer: &str,
    audiences: &[String],
) -> Result<Pod, PodTokenError> {
    let mut validation = Validation::new(algorithm);
    validation.leeway = LEEWAY;
    validation.validate_nbf = true;
    validation.set_audience(audiences);
    validation.set_issuer(&[issuer]);
    validation.set_required_spec_claims(&["exp", "iss", "aud"]);

    let claims = decode::<Claims>(token, key, &validation).map_err(|error| refusal(error.kind()))?.claims;
    let kubernetes = claims.kubernetes.ok_or(PodTokenError::NoPod)?;
    let pod = kubernetes.pod.filter(|pod| !pod.uid.is_empty()).ok_or(PodTokenError::NoPod)?;
    Ok(Pod {
        id: NodeId::from_public_key(&[ID_DOMAIN, claims.iss.as_bytes(), b"\0", pod.uid.as_bytes()].concat()),
        name: pod.name,
        namespace: kubernetes.namespace,
        account: kubernetes.serviceaccount.name,
        expires: claims.exp,
        issued: claims.iat,
        host: kubernetes.node.map(|node| node.name),
    })
}

fn key_of<'k>(key_set: &'k JwkSet, id: Option<&str>) -> Result<&'k Jwk, PodTokenError> {
    let unknown = || PodTokenError::UnknownKey(id.unwrap_or_default().escape_default().to_string());
    id.and_then(|id| key_set.find(id)).ok_or_else(unknown)
}

/// Id of the key of a token with [`ES512`]; `None` if it has another algorithm.
fn es512_key_id(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Es512Header {
        alg: String,
        #[serde(default)]
        kid: String,
    }
    let header = BASE64_URL_SAFE_NO_PAD.decode(token.split_once('.')?.0).ok()?;
    let header: Es512Header = serde_json::from_slice(&header).ok()?;
    (header.alg == ES512).then_some(header.kid)
}

/// Verifies the signature of a token with [`ES512`]. Returns its claims as a token with a secret that is used once, so that
/// jsonwebtoken checks them like all others.
fn sign_again(token: &str, key: &Jwk) -> Result<(String, DecodingKey), PodTokenError> {
    let AlgorithmParameters::EllipticCurve(point) = &key.algorithm else { return Err(PodTokenError::Algorithm) };
    if point.curve != EllipticCurve::P521 {
        return Err(PodTokenError::Algorithm);
    }

    let bytes = |text: &str| BASE64_URL_SAFE_NO_PAD.decode(text);
    let coordinate = |text| bytes(text).map_err(|error| PodTokenError::KeySet(error.to_string()));
    // An uncompressed point (SEC 1, section 2.3.3).
    let public = [vec![4], coordinate(&point.x)?, coordinate(&point.y)?].concat();

    let (content, signature) = token.rsplit_once('.').ok_or(PodTokenError::Malformed)?;
    let signature = bytes(signature).map_err(|_| PodTokenError::Malformed)?;
    let verified = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, public).verify(content.as_bytes(), &signature);
    verified.map_err(|_| PodTokenError::Forged)?;

    let claims = content.split_once('.').and_then(|(_, claims)| bytes(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<serde_json::Value>(&claims).ok());
    let claims = claims.ok_or(PodTokenError::Malformed)?;
    sign_with_fresh_secret(&claims).map_err(|_| PodTokenError::Malformed)
}

fn sign_with_fresh_secret(claims: &serde_json::Value) -> Result<(String, DecodingKey), jsonwebtoken::errors::Error> {
    let secret = group_key::fresh();
    let signed = encode(&Header::new(Algorithm::HS256), claims, &EncodingKey::from_secret(&*secret)?)?;
    Ok((signed, DecodingKey::from_secret(&*secret)?))
}

const fn refusal(kind: &ErrorKind) -> PodTokenError {
    match kind {
        ErrorKind::InvalidSignature => PodTokenError::Forged,
        ErrorKind::InvalidIssuer => PodTokenError::Issuer,
        ErrorKind::InvalidAudience => PodTokenError::Audience,
        ErrorKind::ExpiredSignature => PodTokenError::Expired,
        ErrorKind::ImmatureSignature => PodTokenError::NotYetValid,
        // The key is of another kind than the algorithm.
        ErrorKind::InvalidAlgorithm | ErrorKind::InvalidKeyFormat => PodTokenError::Algorithm,
        _ => PodTokenError::Malformed,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use aws_lc_rs::encoding::AsDer;
    use aws_lc_rs::hmac;
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::rsa::{KeyPair as RsaKeyPair, KeySize};
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, ECDSA_P521_SHA512_FIXED_SIGNING,
        EcdsaKeyPair, EcdsaSigningAlgorithm, KeyPair as _, RSA_PKCS1_SHA256, RsaPublicKeyComponents,
    };
    use base64::prelude::BASE64_URL_SAFE_NO_PAD;
    use serde_json::{Value, json};

    use super::*;

    const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

    /// Keys of an API server.
    struct Cluster {
        ec: EcdsaKeyPair,
        rsa: RsaKeyPair,
    }

    fn base64(bytes: impl AsRef<[u8]>) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn token(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
        let content = format!("{}.{}", base64(header.to_string()), base64(claims.to_string()));
        let signature = base64(sign(content.as_bytes()));
        format!("{content}.{signature}")
    }

    fn now() -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
    }

    /// As the API server writes them.
    fn claims() -> Value {
        json!({
            "aud": ["starling"],
            "exp": now() + 3_607,
            "iat": now(),
            "iss": ISSUER,
            "kubernetes.io": {
                "namespace": "shop",
                "node": { "name": "worker", "uid": "00000000-0000-4000-8000-000000000003" },
                "pod": { "name": "orders-0", "uid": "00000000-0000-4000-8000-000000000001" },
                "serviceaccount": { "name": "orders", "uid": "00000000-0000-4000-8000-000000000002" },
            },
            "nbf": now(),
            "sub": "system:serviceaccount:shop:orders",
        })
    }

    impl Cluster {
        fn new() -> Self {
            Self {
                ec: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap(),
                rsa: RsaKeyPair::generate(KeySize::Rsa2048).unwrap(),
            }
        }

        fn key_set(&self) -> String {
            let (x, y) = self.ec.public_key().as_ref()[1..].split_at(32);
            let rsa = RsaPublicKeyComponents::<Vec<u8>>::from(self.rsa.public_key());
            json!({ "keys": [
            { "use": "sig", "kty": "EC", "kid": "ec", "alg": "ES256", "crv": "P-256", "x": base64(x), "y": base64(y) },
            { "use": "sig", "kty": "RSA", "kid": "rsa", "alg": "RS256", "n": base64(rsa.n), "e": base64(rsa.e) },
        ] })
            .to_string()
        }

        fn es256(&self, claims: &Value) -> String {
            self.signed(&json!({ "alg": "ES256", "kid": "ec" }), claims)
        }

        fn signed(&self, header: &Value, claims: &Value) -> String {
            token(header, claims, |bytes| self.ec.sign(&SystemRandom::new(), bytes).unwrap().as_ref().to_vec())
        }

        fn rs256(&self, claims: &Value) -> String {
            token(&json!({ "alg": "RS256", "kid": "rsa" }), claims, |bytes| {
                let mut signature = vec![0; self.rsa.public_modulus_len()];
                self.rsa.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), bytes, &mut signature).unwrap();
                signature
            })
        }

        fn verify(&self, token: &str) -> Result<Pod, PodTokenError> {
            verify(token, ISSUER, &[AUDIENCE.to_owned(), format!("{AUDIENCE}:this-mesh")], &self.key_set())
        }

        /// The result for claims that differ in one place.
        fn with(&self, path: &str, value: Value) -> Result<Pod, PodTokenError> {
            let mut claims = claims();
            *claims.pointer_mut(path).unwrap() = value;
            self.verify(&self.es256(&claims))
        }
    }

    #[test]
    fn valid_token_names_the_pod_and_its_service_account() {
        let cluster = Cluster::new();
        let claims = claims();
        for token in [cluster.es256(&claims), cluster.rs256(&claims)] {
            let pod = cluster.verify(&token).unwrap();
            assert_eq!(
                (&*pod.namespace, &*pod.account, pod.expires),
                ("shop", "orders", claims["exp"].as_u64().unwrap())
            );
        }
        let first = cluster.verify(&cluster.es256(&claims)).unwrap().id;
        assert_eq!(cluster.with("/kubernetes.io/pod/name", json!("other")).unwrap().id, first);
        assert_ne!(cluster.with("/kubernetes.io/pod/uid", json!("other")).unwrap().id, first);
    }

    #[test]
    fn elliptic_curves_of_every_size_are_accepted() {
        let curves: [(&str, &str, &'static EcdsaSigningAlgorithm); 3] = [
            ("ES256", "P-256", &ECDSA_P256_SHA256_FIXED_SIGNING),
            ("ES384", "P-384", &ECDSA_P384_SHA384_FIXED_SIGNING),
            ("ES512", "P-521", &ECDSA_P521_SHA512_FIXED_SIGNING),
        ];
        for (algorithm, curve, kind) in curves {
            let key = EcdsaKeyPair::generate(kind).unwrap();
            let point = &key.public_key().as_ref()[1..];
            let (x, y) = point.split_at(point.len() / 2);
            let jwk = json!({ "use": "sig", "kty": "EC", "kid": "1", "alg": algorithm, "crv": curve, "x": base64(x), "y": base64(y) });
            let key_set = json!({ "keys": [jwk] }).to_string();
            let sign = |bytes: &[u8]| key.sign(&SystemRandom::new(), bytes).unwrap().as_ref().to_vec();
            let verify = |claims: &Value, sign: &dyn Fn(&[u8]) -> Vec<u8>| {
                verify(
                    &token(&json!({ "alg": algorithm, "kid": "1" }), claims, sign),
                    ISSUER,
                    &[AUDIENCE.to_owned()],
                    &key_set,
                )
            };
            assert_eq!(verify(&claims(), &sign).unwrap().account, "orders", "{algorithm}");
            let mut other = claims();
            other["aud"] = json!(["vault"]);
            assert_eq!(verify(&other, &sign), Err(PodTokenError::Audience), "{algorithm}");
            other["aud"] = json!(["starling"]);
            other["exp"] = json!(now() - LEEWAY - 2);
            assert_eq!(verify(&other, &sign), Err(PodTokenError::Expired), "{algorithm}");
            let forged = |bytes: &[u8]| sign(&[bytes, b"x"].concat());
            assert_eq!(verify(&claims(), &forged), Err(PodTokenError::Forged), "{algorithm}");
            assert_eq!(verify(&claims(), &|_| Vec::new()), Err(PodTokenError::Forged), "{algorithm}");
        }
    }

    #[test]
    fn each_pod_has_a_node_name_of_its_own() {
        let cluster = Cluster::new();
        let name = |pod: &str, namespace: &str| {
            let mut claims = claims();
            *claims.pointer_mut("/kubernetes.io/pod/name").unwrap() = json!(pod);
            *claims.pointer_mut("/kubernetes.io/namespace").unwrap() = json!(namespace);
            let token = cluster.es256(&claims);
            let name = cluster.verify(&token).unwrap().node_name();
            assert_eq!(read_node_name(&token, false).as_deref(), Some(&*name));
            let domain = "demo.example".parse().unwrap();
            assert!(name.ends_with(POD_SUFFIX) && starling_proto::SpiffeId::try_new(domain, &name).is_ok(), "{name}");
            name
        };
        assert_eq!(name("web-0", "shop"), "web-0.shop.pod");
        assert_ne!(name("web-0", "shop"), name("web-0", "bank"));
        let long = "orders-of-all-countries-7d4b9c8f6d".repeat(3);
        assert_ne!(name(&format!("{long}-a"), "shop"), name(&format!("{long}-b"), "shop"));
        assert_ne!(name(&long, "shop"), name(&long, "bank"));
        assert_eq!(read_node_name("no token", false), None);
    }

    #[test]
    fn claims_of_another_time_server_or_issuer_are_refused() {
        let cluster = Cluster::new();
        assert_eq!(cluster.with("/exp", json!(now() - LEEWAY - 2)), Err(PodTokenError::Expired));
        assert!(cluster.with("/exp", json!(now() - LEEWAY / 2)).is_ok(), "clocks differ a little");
        assert_eq!(cluster.with("/nbf", json!(now() + LEEWAY + 60)), Err(PodTokenError::NotYetValid));
        for audience in ["vault", "starling:other-mesh"] {
            assert_eq!(cluster.with("/aud", json!([audience])), Err(PodTokenError::Audience));
        }
        assert!(cluster.with("/aud", json!(["starling:this-mesh"])).is_ok());
        assert_eq!(cluster.with("/iss", json!("https://other.example")), Err(PodTokenError::Issuer));
        assert_eq!(cluster.with("/kubernetes.io/pod", Value::Null), Err(PodTokenError::NoPod));
        for claim in ["exp", "iss", "aud"] {
            let mut claims = claims();
            claims.as_object_mut().unwrap().remove(claim);
            assert_eq!(cluster.verify(&cluster.es256(&claims)), Err(PodTokenError::Malformed), "without {claim}");
        }
    }

    #[test]
    fn signature_of_another_key_is_refused() {
        let cluster = Cluster::new();
        let other = Cluster::new();
        assert_eq!(cluster.verify(&other.es256(&claims())), Err(PodTokenError::Forged));
        assert_eq!(cluster.verify(&other.rs256(&claims())), Err(PodTokenError::Forged));
        let unknown = other.signed(&json!({ "alg": "ES256", "kid": "new" }), &claims());
        assert_eq!(cluster.verify(&unknown), Err(PodTokenError::UnknownKey("new".to_owned())));
        let unnamed = cluster.signed(&json!({ "alg": "ES256" }), &claims());
        assert_eq!(cluster.verify(&unnamed), Err(PodTokenError::UnknownKey(String::new())));
        let mismatched = cluster.signed(&json!({ "alg": "ES256", "kid": "rsa" }), &claims());
        assert_eq!(cluster.verify(&mismatched), Err(PodTokenError::Algorithm));
    }

    #[test]
    fn unsigned_token_is_refused() {
        let cluster = Cluster::new();
        for algorithm in ["none", "None", ""] {
            let unsigned = token(&json!({ "alg": algorithm, "kid": "ec" }), &claims(), |_| Vec::new());
            assert_eq!(cluster.verify(&unsigned), Err(PodTokenError::Malformed));
        }
        let stripped = token(&json!({ "alg": "ES256", "kid": "ec" }), &claims(), |_| Vec::new());
        assert_eq!(cluster.verify(&stripped), Err(PodTokenError::Forged));
    }

    #[test]
    fn public_key_is_no_secret_of_a_symmetric_algorithm() {
        let cluster = Cluster::new();
        let der = AsDer::<aws_lc_rs::encoding::PublicKeyX509Der<'_>>::as_der(cluster.rsa.public_key()).unwrap();
        let secrets = [
            ("rsa", der.as_ref()),
            ("rsa", cluster.rsa.public_key().as_ref()),
            ("ec", cluster.ec.public_key().as_ref()),
        ];
        for (id, secret) in secrets {
            let sign = |bytes: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), bytes).as_ref().to_vec();
            let forged = token(&json!({ "alg": "HS256", "kid": id }), &claims(), sign);
            assert_eq!(cluster.verify(&forged), Err(PodTokenError::Algorithm));
        }
    }

    #[test]
    fn damaged_key_set_is_named_as_the_cause() {
        let refused = verify(&Cluster::new().es256(&claims()), ISSUER, &[], "<html>");
        assert!(matches!(refused, Err(PodTokenError::KeySet(_))), "{refused:?}");
    }
}
