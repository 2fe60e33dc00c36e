//! The Compose projects that have a labelled container on this host, whether it runs or not.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::container::{Container, compose_label, service_alias};
use crate::engine::Summary;

/// How long a new container counts as starting. Compose lets it wait for the health of its dependencies.
const MAX_WAIT_SECONDS: i64 = 600;
/// The state of a container between two runs under its restart policy.
const RESTARTING: &str = "restarting";

/// Compose projects by name.
pub type Projects = BTreeMap<String, Project>;

/// A Compose project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Project {
    /// The names of its containers and services on this host, in lower case.
    pub names: BTreeSet<String>,
    /// Set while a labelled container of the project starts. Has the names of existing containers, whose DNS lookups the
    /// host must not hold back.
    pub starting: Option<BTreeSet<String>>,
    /// The project's labelled containers, whether they run or not. Only their ids, names and labels are known.
    pub containers: Vec<Container>,
    /// The ids of those `containers` that are about to run, or have just begun to.
    pub launching: BTreeSet<String>,
    /// Set with `starting`, for Podman: the part of `names` that containers outside the project have too.
    pub shared_names: BTreeSet<String>,
}

/// A recent event that may come just before the process of a container starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartSign {
    /// The container has ended, and the engine may or may not restart it.
    Exit,
    /// The container was created, or has joined a network.
    Launch,
}

/// Groups containers into projects. `start_sign` takes a container id.
///
/// Lookups of sibling containers pass through the host's rules only with Podman.
pub(crate) fn find(all: &[Summary], is_podman: bool, start_sign: impl Fn(&str) -> Option<StartSign>) -> Projects {
    let project_of = |container: &Summary| compose_label(&container.labels, "project").map(str::to_owned);

    let labelled = all.iter().filter(|container| container.is_labelled());
    let mut projects: Projects =
        labelled.clone().filter_map(project_of).map(|name| (name, Project::default())).collect();
    for container in all {
        if let Some(project) = project_of(container).and_then(|name| projects.get_mut(&name)) {
            project.names.extend(names(container));
            if container.is_labelled() {
                let name = container.names.first().map_or("", String::as_str);
                project.containers.push(Container::named(&container.id, name, container.labels.clone()));
                if container.state == RESTARTING || start_sign(&container.id) == Some(StartSign::Launch) {
                    project.launching.insert(container.id.clone());
                }
            }
        }
    }

    let starting = labelled.filter(|container| waits_for_start(container) || start_sign(&container.id).is_some());
    for name in starting.filter_map(project_of).collect::<BTreeSet<_>>() {
        let outside = all.iter().filter(|container| is_podman && project_of(container).as_ref() != Some(&name));
        let other_names: BTreeSet<_> = outside.flat_map(names).collect();

        let project = projects.entry(name).or_default();
        project.shared_names = &project.names & &other_names;
        project.starting = Some(&project.names | &other_names);
    }
    projects
}

fn waits_for_start(container: &Summary) -> bool {
    match &*container.state {
        "created" => container.created > Timestamp::now().as_second() - MAX_WAIT_SECONDS,
        state => state == RESTARTING,
    }
}

fn names(container: &Summary) -> impl Iterator<Item = String> {
    let service = service_alias(&container.labels);
    container.names.iter().map(|name| name.trim_start_matches('/')).chain(service).map(str::to_ascii_lowercase)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_that_is_never_started_holds_no_lookups_for_ever() {
        let now = Timestamp::now().as_second();
        let labels = json!({ "starling.enable": "true", "com.docker.compose.project": "shop" });

        for (state, age, is_starting) in
            [("created", 60, true), ("created", 3600, false), ("restarting", 3600, true), ("running", 0, false)]
        {
            let listed = json!({ "Id": "1", "State": state, "Created": now - age, "Labels": labels });
            let projects = find(&[serde_json::from_value(listed).unwrap()], false, |_| None);
            assert_eq!(projects["shop"].starting.is_some(), is_starting, "{state} for {age} s");
        }
    }

    fn db(project: &str, state: &str) -> Summary {
        let labels = json!({ "starling.enable": "true", "com.docker.compose.project": project, "com.docker.compose.service": "db" });
        serde_json::from_value(json!({ "Id": project, "State": state, "Labels": labels })).unwrap()
    }

    #[test]
    fn container_that_has_only_ended_is_not_about_to_run() {
        for (state, sign, is_launching) in [
            ("exited", None, false),
            ("exited", Some(StartSign::Exit), false),
            ("running", Some(StartSign::Exit), false),
            ("restarting", Some(StartSign::Exit), true),
            ("exited", Some(StartSign::Launch), true),
        ] {
            let projects = find(&[db("shop", state)], false, |_| sign);
            assert_eq!(projects["shop"].launching.contains("shop"), is_launching, "{state} after {sign:?}");
        }
    }

    #[test]
    fn name_of_two_projects_is_shared_only_with_podman() {
        for is_podman in [false, true] {
            let projects = find(&[db("shop", "restarting"), db("blog", "running")], is_podman, |_| None);
            assert_eq!(projects["shop"].shared_names.contains("db"), is_podman);
        }
    }
}
