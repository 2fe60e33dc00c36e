//! The programs of `[[service]]` and of `starling register`: the services that they call as, and their logs.

use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_config::{Config, Service};
use starling_proto::ServiceName;
use starling_proxy::{Attestor, ProxyState, Settings};

use crate::recorder::Recorder;

/// The parts of an instance's definition that the registry does not know.
pub(crate) struct LocalPrograms {
    proxy: Arc<ProxyState>,
    recorder: Arc<Recorder>,
    /// The definitions of all local programs: first the configured ones, then the registered ones.
    all: ArcSwap<Vec<Service>>,
}

impl LocalPrograms {
    pub(crate) fn new(proxy: &Arc<ProxyState>, recorder: &Arc<Recorder>) -> Self {
        Self { proxy: Arc::clone(proxy), recorder: Arc::clone(recorder), all: ArcSwap::default() }
    }

    pub(crate) fn all(&self) -> Arc<Vec<Service>> {
        self.all.load_full()
    }

    /// Puts the settings of a configuration into effect, together with the registrations.
    pub(crate) async fn update(&self, config: &Config, registered: &[Service]) {
        let attestor = Attestor::new(config, registered, &self.proxy.identity.load());
        self.proxy.settings.store(Arc::new(Settings::new(config, attestor.into())));

        self.all.store(Arc::new([&config.services, registered].concat()));
        self.recorder.set_program_logs(&self.all()).await;
    }

    /// The services whose programs the node can identify, so that their calls carry the service's name.
    pub(crate) fn identified(&self) -> Vec<ServiceName> {
        let attestor = &self.proxy.settings.load().attestor;
        self.all().iter().map(|service| &service.name).filter(|name| attestor.can_identify(name)).cloned().collect()
    }

    /// Warns of each of these services whose programs call under another name.
    pub(crate) fn identity_warnings(&self, mut services: Vec<ServiceName>) -> Vec<String> {
        let attestor = &self.proxy.settings.load().attestor;
        let caller = attestor.default_service().map_or_else(|| "an unknown caller".to_owned(), |name| name.to_string());

        services.sort();
        services.dedup();
        services.retain(|name| !attestor.can_identify(name) && self.all().iter().any(|service| service.name == *name));

        let warning = |name| {
            format!(
                "the program of {name} calls other services as {caller}, so policies may refuse it: register it with --user or \
                 --cgroup"
            )
        };
        services.iter().map(warning).collect()
    }
}
