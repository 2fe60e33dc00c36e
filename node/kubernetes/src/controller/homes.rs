//! The additional rules for `Home` resources. A Service without a cluster is one of this cluster, so the same manifest has
//! another meaning in each cluster.

use std::collections::BTreeMap;

use starling_admin::{Client, EndpointReport, HomeSource};
use starling_apply::{Instances, check_home};
use starling_documents::{HomeDocument, Store};
use starling_manifest::Manifest;
use starling_proto::{ClusterId, HELD_TCP_LABEL, Home, Place, ServiceName};

use super::resource::Resource;
use super::status::{Assessment, Reason};

/// The state of the services that have a `Home` resource.
#[derive(Default)]
pub(super) struct HomeFacts {
    /// The ID of this cluster; `None` until the API server has provided it.
    pub(super) cluster: Option<ClusterId>,
    pub(super) endpoints: BTreeMap<ServiceName, Vec<EndpointReport>>,
    /// The places of the first-seen homes. A list is empty if the controller's agent has not seen that home.
    pub(super) first_seen: BTreeMap<ServiceName, Vec<Place>>,
}

impl HomeFacts {
    pub(super) async fn load(
        client: &Client,
        resources: &[&Resource],
        instances: &Instances,
        cluster: Option<ClusterId>,
    ) -> anyhow::Result<Self> {
        let mut facts = Self { cluster, ..Self::default() };
        let homes: Vec<_> = resources.iter().filter_map(|resource| resource.manifest.as_ref().ok()?.home()).collect();
        if homes.is_empty() {
            return Ok(facts);
        }

        for home in homes {
            if instances.is_offered(&home.service) {
                facts.endpoints.insert(home.service.clone(), client.endpoints(&home.service).await?);
            }
        }

        let first_seen = client.homes().await?.into_iter().filter(|report| report.source == HomeSource::FirstSeen);
        facts.first_seen = first_seen.map(|report| (report.service, report.places)).collect();
        Ok(facts)
    }

    /// Adds the ID of this cluster to each Service of a home that has none.
    pub(super) fn complete(&self, manifest: &Manifest) -> Result<Manifest, Assessment> {
        let Some(Home::Places(places)) = manifest.home().map(|document| &document.home) else {
            return Ok(manifest.clone());
        };
        let Some(cluster) = self.cluster else {
            return Err(Assessment::new(Reason::Pending, "the controller has not read the ID of its cluster yet"));
        };

        let places = places.iter().map(|place| in_cluster(place, cluster)).collect();
        Ok(manifest.clone().with_home(Home::Places(places)))
    }

    /// Fails if only the added ID would move the home to this cluster. `written` is the home without that ID.
    ///
    /// A rebuilt cluster may have the key of its predecessor, and a first-seen home has no signer at all.
    pub(super) fn check_cluster(&self, store: &Store, written: &HomeDocument) -> Result<(), String> {
        let (Home::Places(places), Some(cluster)) = (&written.home, self.cluster) else { return Ok(()) };
        let current: Vec<Place> = match declared(store, &written.service) {
            Some(Home::Places(current)) => current.into_iter().collect(),
            Some(Home::Anywhere) => return Ok(()),
            None => match self.undeclared_places(&written.service) {
                Some(current) => current,
                None => return Ok(()),
            },
        };

        let is_new = |place: &Place| current.iter().all(|known| !known.matches(&in_cluster(place, cluster)));
        let Some(new) = places.iter().find(|place| matches!(place, Place::Pods { cluster: None, .. }) && is_new(place))
        else {
            return Ok(());
        };

        let is_left_out = |known: &&Place| {
            matches!(known, Place::Pods { cluster: Some(other), .. } if *other != cluster) && !places.contains(*known)
        };
        let location = match current.iter().find(is_left_out) {
            Some(other) => format!("in another cluster, in {other}"),
            None if current.is_empty() => "in a place that is down, which may be another cluster".to_owned(),
            None => return Ok(()),
        };
        Err(format!(
            "{} lives {location}; if this cluster has the data, add `cluster: \"{cluster}\"` to the place {new}",
            written.service
        ))
    }

    /// The first-seen home or, since an agent that has just started may not know it, the places that serve.
    fn undeclared_places(&self, service: &ServiceName) -> Option<Vec<Place>> {
        if let Some(places) = self.first_seen.get(service) {
            return Some(places.clone());
        }

        let is_serving =
            |endpoint: &&EndpointReport| !endpoint.is_held() && !endpoint.labels.contains_key(HELD_TCP_LABEL);
        let serving = self.endpoints.get(service)?.iter().filter(is_serving);
        let places: Vec<_> = serving.map(|endpoint| endpoint.place.clone()).collect();
        (!places.is_empty()).then_some(places)
    }

    /// Applies the checks of `starling home` to a home that differs from the declared one.
    pub(super) fn check_change(&self, store: &Store, home: &HomeDocument) -> Result<(), String> {
        if declared(store, &home.service).as_ref() == Some(&home.home) {
            return Ok(());
        }

        let endpoints = self.endpoints.get(&home.service).map_or(&[][..], Vec::as_slice);
        check_home(home, endpoints).map_err(|refusal| refusal.message)
    }
}

/// Describes the declared home of a service, with the cluster IDs that its resource may lack.
pub(super) fn describe_declared(store: &Store, service: &ServiceName) -> Option<String> {
    let Home::Places(places) = declared(store, service)? else { return None };
    let places: Vec<_> = places.iter().map(ToString::to_string).collect();
    Some(format!("the home is {}", places.join(", ")))
}

fn declared(store: &Store, service: &ServiceName) -> Option<Home> {
    let name = HomeDocument::name_for(service);
    Some(HomeDocument::read(&name, &store.ordinary(&name).value()?).ok()?.home)
}

fn in_cluster(place: &Place, cluster: ClusterId) -> Place {
    match place {
        Place::Pods { service, cluster: None } => Place::Pods { service: service.clone(), cluster: Some(cluster) },
        _ => place.clone(),
    }
}
