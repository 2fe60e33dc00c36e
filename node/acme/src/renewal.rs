//! Keeps the certificate of one name current. Each name has its own task, so one that fails delays no other.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use parking_lot::Mutex;
use starling_connection::edge::{CertificateFile, ServerCertificate};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::authority::{Authority, Ingress, order_file};
use crate::https::Https;

/// Delay after the first failed order. Each further delay is four times as long, which makes five attempts in the first
/// half hour, as Let's Encrypt allows.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_hours(3);
/// The clock is polled, because hosts get suspended and clocks get set. Storing is repeated at the same interval.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Limits of the interval at which the authority is asked when to renew. Let's Encrypt asks for six hours.
const MIN_ADVICE_INTERVAL: Duration = Duration::from_mins(1);
const MAX_ADVICE_INTERVAL: Duration = Duration::from_hours(12);
/// Time until the authority is asked again when to renew, after such a query has failed or a certificate was issued.
const ADVICE_RETRY_INTERVAL: Duration = Duration::from_hours(6);

/// The certificate of one name.
pub struct Renewal {
    authority: Arc<Authority>,
    host: String,
    status: Mutex<Status>,
    retry: Notify,
}

/// The state of a [`Renewal`].
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The latest certificate, which may have expired.
    pub certificate: Option<ServerCertificate>,
    /// Why the last order has failed.
    pub failure: Option<String>,
    /// Why the certificate is not on disk.
    pub store_failure: Option<String>,
}

impl Renewal {
    /// Loads the stored certificate. A damaged one counts as missing.
    pub async fn open(authority: Arc<Authority>, host: String) -> Self {
        let renewal = Self { authority, host, status: Mutex::default(), retry: Notify::new() };

        let stored = renewal.authority.store.read(&renewal.file()).await;
        renewal.status.lock().certificate = stored.and_then(|text| renewal.parse(&text).ok());
        renewal
    }

    /// The current state.
    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// Ends the backoff after a failed order. A wait that the authority has demanded with `Retry-After` continues.
    pub fn retry_now(&self) {
        self.retry.notify_waiters();
    }

    /// Orders a certificate whenever one is due. Runs until it is dropped.
    pub async fn run(&self, ingress: &dyn Ingress) {
        let mut due = self.status().certificate.map_or(SystemTime::UNIX_EPOCH, |stored| renewal_time(stored.file()));
        let mut unstored = None;
        let mut advice_due = Instant::now();

        loop {
            while let Ok(left) = due.duration_since(SystemTime::now()) {
                if advice_due <= Instant::now() {
                    let (advised, interval) = self.advice().await;
                    due = advised.map_or(due, |advised| advised.min(due));
                    advice_due = Instant::now() + interval;
                    continue;
                }

                tokio::time::sleep(left.min(POLL_INTERVAL)).await;
                self.store(&mut unstored).await;
            }

            let (certificate, text) = self.order_until_issued(ingress).await;
            tracing::info!(host = self.host, "got a certificate");
            ingress.serve(&self.host, &certificate);
            due = next_order(certificate.file(), SystemTime::now());
            // An authority that wants each new certificate replaced at once must not cause a loop of orders.
            advice_due = Instant::now() + ADVICE_RETRY_INTERVAL;
            *self.status.lock() = Status { certificate: Some(certificate), ..Status::default() };

            unstored = Some(text);
            self.store(&mut unstored).await;
            self.authority.store.remove(&order_file(&self.host)).await;
        }
    }

    /// The renewal time that the authority suggests, such as before a revocation, and the interval until the next query.
    async fn advice(&self) -> (Option<SystemTime>, Duration) {
        let Some(certificate) = self.status().certificate else { return (None, ADVICE_RETRY_INTERVAL) };

        match self.authority.renewal_window(&certificate).await {
            Ok((window, interval)) => {
                (time_within(&window, position(&certificate)), interval.clamp(MIN_ADVICE_INTERVAL, MAX_ADVICE_INTERVAL))
            }
            Err(error) => {
                tracing::debug!(host = self.host, "the authority does not say when to renew: {error:#}");
                (None, ADVICE_RETRY_INTERVAL)
            }
        }
    }

    async fn order_until_issued(&self, ingress: &dyn Ingress) -> (ServerCertificate, String) {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let https = Https::new(self.authority.settings.directory_ca.clone());
            let ordered = self.authority.order(&self.host, self.status().certificate.as_ref(), &https, ingress).await;
            match ordered.and_then(|text| Ok((self.parse(&text)?, text))) {
                Ok(issued) => return issued,
                Err(error) => self.status.lock().failure = Some(format!("{error:#}").replace(char::is_control, " ")),
            }

            let demanded = https.retry_after().unwrap_or_default();
            // Names that have failed together must not try again together.
            let backoff = tokio::time::timeout(delay.mul_f64(rand::random_range(1.0..1.25)), self.retry.notified());
            _ = tokio::join!(tokio::time::sleep(demanded), backoff);
            delay = (delay * 4).min(MAX_RETRY_DELAY);
        }
    }

    /// Writes the PEM text in `unstored`, if there is any, and clears it on success.
    async fn store(&self, unstored: &mut Option<String>) {
        let Some(text) = unstored.clone() else { return };

        let failure = self.authority.store.write(&self.file(), text).await.err();
        if failure.is_none() {
            *unstored = None;
        }
        self.status.lock().store_failure = failure.map(|error| format!("{error:#}"));
    }

    fn file(&self) -> String {
        format!("{}.pem", self.host)
    }

    fn parse(&self, text: &str) -> anyhow::Result<ServerCertificate> {
        let certificate = ServerCertificate::from_pem(&self.authority.store.path(&self.file()), text)?;
        ensure!(certificate.is_for(&self.host), "the certificate is for another name");
        Ok(certificate)
    }
}

fn lifetime(certificate: &CertificateFile) -> Duration {
    certificate.not_after.duration_since(certificate.not_before).unwrap_or_default()
}

fn renewal_time(certificate: &CertificateFile) -> SystemTime {
    certificate.not_before + lifetime(certificate) * 2 / 3
}

/// Chooses a point in the renewal window, from 0 to 1. It comes from the last byte of the signature, so it is random but
/// constant for a certificate.
fn position(certificate: &ServerCertificate) -> f64 {
    f64::from(certificate.leaf().last().copied().unwrap_or(0)) / 256.0
}

/// The time at the fraction `position` of the window; `None` if the window is invalid (RFC 9773, section 4.2).
fn time_within(window: &Range<SystemTime>, position: f64) -> Option<SystemTime> {
    let length = window.end.duration_since(window.start).ok().filter(|length| !length.is_zero())?;
    Some(window.start + length.mul_f64(position))
}

/// When to replace a certificate that was just issued. At least a third of its lifetime passes, so that a clock that is far
/// ahead causes no loop of orders.
fn next_order(new: &CertificateFile, now: SystemTime) -> SystemTime {
    renewal_time(new).max(now + (lifetime(new) / 3).max(FIRST_RETRY_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_hours(24 * number)
    }

    #[test]
    fn renewal_time_is_within_a_valid_window() {
        assert_eq!(time_within(&(day(2)..day(6)), 0.25), Some(day(3)));
        assert_eq!(time_within(&(day(6)..day(2)), 0.25), None);
    }

    #[test]
    fn six_day_certificate_is_renewed_after_four_days_and_never_at_once() {
        let certificate = CertificateFile { path: "a.pem".into(), not_before: day(0), not_after: day(6) };

        assert_eq!(next_order(&certificate, day(0)), day(4));
        assert_eq!(next_order(&certificate, day(100)), day(102));
    }
}
