//! The Compose projects that have a labelled container on this host, whether it runs or not.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::container::{Container, compose_label, service_alias};
use crate::engine::Summary;

/// How long a new container counts as starting. Compose lets it wait for the health of its dependencies.
const MAX_WAIT_SECONDS: i64 = 600;

/// Compose projects by name.
pub type Projects = BTreeMap<String, Project>;

/// A Compose project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The names of its containers and services on this host, in lower case.
    pub names: BTreeSet<String>,
    /// Set while a labelled container of the project starts. Has the names of existing containers, whose DNS lookups the
    /// host must not hold back.
    pub starting: Option<BTreeSet<String>>,
    /// The project's labelled containers, whether they run or not. Only their ids, names and labels are known.
    #[serde(default)]
    pub containers: Vec<Container>,
}

/// Groups containers into projects. `is_starting` takes a container id.
///
/// Lookups of sibling containers pass through the host's rules only with Podman.
pub(crate) fn find(all: &[Summary], is_podman: bool, is_starting: impl Fn(&str) -> bool) -> Projects {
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
            }
        }
    }

    let starting = labelled.filter(|container| waits_for_start(container) || is_starting(&container.id));
    for name in starting.filter_map(project_of).collect::<BTreeSet<_>>() {
        let project = projects.entry(name).or_default();
        project.starting = Some(if is_podman { all.iter().flat_map(names).collect() } else { project.names.clone() });
    }
    projects
}

fn waits_for_start(container: &Summary) -> bool {
    match &*container.state {
        "created" => container.created > Timestamp::now().as_second() - MAX_WAIT_SECONDS,
        state => state == "restarting",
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
            let projects = find(&[serde_json::from_value(listed).unwrap()], false, |_| false);
            assert_eq!(projects["shop"].starting.is_some(), is_starting, "{state} for {age} s");
        }
    }
}
