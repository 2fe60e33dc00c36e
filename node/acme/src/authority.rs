//! The account at a certificate authority, and the steps of an order.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow};
use async_trait::async_trait;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeType, Error, Identifier, NewAccount, NewOrder, Order,
    OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde::{Deserialize, Serialize};
use starling_config::Acme;
use starling_connection::edge::ServerCertificate;
use starling_proto::mesh::v1::AcmeChallenge;
use tokio::sync::Semaphore;

use crate::https::Https;
use crate::store::Store;

const ACCOUNT_FILE: &str = "account.json";
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_mins(2));
/// Maximum number of orders that begin at a time. Let's Encrypt allows bursts of ten requests for a nonce.
const MAX_ORDERS: usize = 4;

/// The server that uses the certificates.
#[async_trait]
pub trait Ingress: Send + Sync {
    /// Publishes a challenge on all hosts that the authority may contact. Returns the reason for each host that failed.
    async fn publish(&self, challenge: AcmeChallenge) -> Vec<String>;

    /// Uses a new certificate.
    fn serve(&self, host: &str, certificate: &ServerCertificate);
}

/// A certificate authority.
pub struct Authority {
    pub(crate) settings: Acme,
    pub(crate) store: Store,
    /// The account credentials as JSON. Locked while the account is created, so that all names share one.
    credentials: tokio::sync::Mutex<Option<String>>,
    order_permits: Semaphore,
}

/// The URL and the private key of an order, stored before the certificate is requested. Authorities issue only a few
/// certificates for a name, so a crash must not lose one.
#[derive(Serialize, Deserialize)]
struct PendingOrder {
    url: String,
    key: String,
}

pub(crate) fn order_file(host: &str) -> String {
    format!("{host}.order")
}

impl Authority {
    /// Keeps its files below `directory`. Sends nothing yet.
    pub fn new(settings: Acme, directory: &Path) -> Self {
        Self {
            store: Store::new(directory, &settings.directory),
            settings,
            credentials: None.into(),
            order_permits: Semaphore::new(MAX_ORDERS),
        }
    }

    /// The renewal window that the authority suggests, and the interval until the next query (RFC 9773).
    pub(crate) async fn renewal_window(
        &self,
        certificate: &ServerCertificate,
    ) -> anyhow::Result<(Range<SystemTime>, Duration)> {
        let identifier = CertificateIdentifier::try_from(certificate.leaf()).map_err(anyhow::Error::msg)?;

        let _permit = self.order_permits.acquire().await?;
        let account = self.account(&Https::new(self.settings.directory_ca.clone())).await?;
        let (info, interval) = account.renewal_info(&identifier).await?;
        Ok((info.suggested_window.start.into()..info.suggested_window.end.into(), interval))
    }

    /// Returns a new key and its chain, in PEM. `replaced`: the certificate in use.
    pub(crate) async fn order(
        &self,
        host: &str,
        replaced: Option<&ServerCertificate>,
        https: &Https,
        ingress: &dyn Ingress,
    ) -> anyhow::Result<String> {
        let permit = self.order_permits.acquire().await?;
        let account = self.account(https).await?;
        if let Some(issued) = self.resume(&account, host, https).await? {
            return Ok(issued);
        }

        let ordered = new_order(&account, host, replaced, https).await;
        // A name whose validation takes minutes must not hold up the others.
        drop(permit);

        // Forget an account that the authority rejects, so that the next attempt creates a new one.
        if matches!(&ordered, Err(error) if is_problem(error, &["accountDoesNotExist", "unauthorized"])) {
            self.store.remove(ACCOUNT_FILE).await;
            *self.credentials.lock().await = None;
        }

        let mut order = ordered?;
        validate(&mut order, host, ingress).await?;

        let key = KeyPair::generate()?;
        let mut request = CertificateParams::new([host.to_owned()])?;
        request.distinguished_name = DistinguishedName::new();
        let request = request.serialize_request(&key)?;

        let pending = PendingOrder { url: order.url().to_owned(), key: key.serialize_pem() };
        // Ignore a failed write. Storing the certificate will then fail too, and `starling check` reports that.
        let _ = self.store.write(&order_file(host), serde_json::to_string(&pending)?).await;
        order.finalize_csr(request.der()).await?;
        Ok(pending.key + &order.poll_certificate(&POLLING).await?)
    }

    async fn account(&self, https: &Https) -> anyhow::Result<Account> {
        let builder = Account::builder_with_http(Box::new(https.clone()));
        let mut known = self.credentials.lock().await;
        if known.is_none() {
            *known = self.store.read(ACCOUNT_FILE).await;
        }
        if let Some(credentials) = known.as_deref().and_then(|text| serde_json::from_str(text).ok()) {
            drop(known);
            return Ok(builder.from_credentials(credentials).await?);
        }

        let contact = self.settings.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact = Vec::from_iter(contact.as_deref());
        let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&new, self.settings.directory.to_string(), None).await?;

        let text = known.insert(serde_json::to_string(&credentials)?).clone();
        if let Err(error) = self.store.write(ACCOUNT_FILE, text).await {
            tracing::warn!("the ACME account cannot be stored, so the next agent creates another one: {error:#}");
        }
        Ok(account)
    }

    /// Fetches the certificate of an order that was interrupted, if the authority has issued it.
    async fn resume(&self, account: &Account, host: &str, https: &Https) -> anyhow::Result<Option<String>> {
        let stored = self.store.read(&order_file(host)).await;
        let Some(PendingOrder { url, key }) = stored.and_then(|text| serde_json::from_str(&text).ok()) else {
            return Ok(None);
        };

        let mut order = match account.order(url).await {
            Err(error) if matches!(error, Error::Other(_)) || https.was_unavailable() => return Err(error.into()),
            Err(_) => return Ok(None),
            Ok(order) => order,
        };
        match order.state().status {
            OrderStatus::Processing | OrderStatus::Valid => Ok(Some(key + &order.poll_certificate(&POLLING).await?)),
            _ => Ok(None),
        }
    }
}

/// Creates an order, if possible as the replacement of `replaced`. Such renewals are exempt from the rate limits of Let's
/// Encrypt.
async fn new_order(
    account: &Account,
    host: &str,
    replaced: Option<&ServerCertificate>,
    https: &Https,
) -> Result<Order, Error> {
    let names = [Identifier::Dns(host.to_owned())];

    if let Some(replaced) = replaced.and_then(|replaced| CertificateIdentifier::try_from(replaced.leaf()).ok()) {
        match account.new_order(&NewOrder::new(&names).replaces(replaced)).await {
            // Order again without a predecessor: the authority may lack the extension, or know the certificate under
            // another account.
            Err(_) if !https.was_unavailable() => {}
            ordered => return ordered,
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

fn is_problem(error: &Error, kinds: &[&str]) -> bool {
    let Error::Api(problem) = error else { return false };
    problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()).is_some_and(|kind| kinds.contains(&kind))
}

/// Proves that this ingress controls the name.
async fn validate(order: &mut Order, host: &str, ingress: &dyn Ingress) -> anyhow::Result<()> {
    let mut refusals = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let mut challenge = authorization.challenge(ChallengeType::Http01).context("HTTP-01 is not offered")?;
        let token = challenge.token.clone();
        let key_authorization = challenge.key_authorization().as_str().to_owned();
        refusals = ingress.publish(AcmeChallenge { host: host.to_owned(), token, key_authorization }).await;
        challenge.set_ready().await?;
    }

    let cause = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => challenge_error(order).await.unwrap_or_else(|| "the order is invalid".to_owned()),
        Err(error) => error.to_string(),
    };
    Err(anyhow!([vec![cause], refusals].concat().join("; ")))
}

/// The error of the failed challenge. Let's Encrypt gives the cause only there, and not in the order.
async fn challenge_error(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let challenges = &authorization.refresh().await.ok()?.challenges;
    challenges.iter().find_map(|challenge| Some(challenge.error.as_ref()?.to_string()))
}
