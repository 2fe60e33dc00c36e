//! The part of the configuration that requests read. A reload replaces it as a whole.

use std::sync::Arc;

use starling_config::{Config, Defaults, Limits, UnknownDestination};
use starling_proto::ServiceName;

use crate::attest::Attestor;

/// The settings in effect.
#[derive(Debug)]
pub struct Settings {
    /// Finds the service that a local program belongs to.
    pub attestor: Arc<Attestor>,
    /// Timeouts for requests without their own.
    pub defaults: Defaults,
    /// The services that listeners and ingresses lead to. Their nodes are dialed before the first request.
    pub expected: Vec<ServiceName>,
    /// Limits of local clients.
    pub(crate) limits: Limits,
    /// `capture.unknown`: whether connections to destinations outside the mesh are allowed.
    pub(crate) unknown: UnknownDestination,
}

impl Settings {
    /// The settings of a configuration.
    pub fn new(config: &Config, attestor: Arc<Attestor>) -> Self {
        let mut expected: Vec<_> = config.listeners.iter().map(|listener| listener.service.clone()).collect();
        for ingress in &config.ingresses {
            expected.extend(ingress.routes.iter().map(|route| &route.service).chain(&ingress.service).cloned());
        }

        Self {
            attestor,
            defaults: config.defaults.clone(),
            expected,
            limits: config.limits.clone(),
            unknown: config.capture.unknown,
        }
    }
}
