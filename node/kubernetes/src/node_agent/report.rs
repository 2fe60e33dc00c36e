//! The reports of a node agent to `starling check` and to its readiness probe.

use std::collections::BTreeSet;

use starling_admin::CheckState;
use starling_agent::CheckReport;

use super::Running;
use super::takeover::has_standby;
use super::watches::Watches;
use crate::addresses::Addresses;

/// Maximum number of pods, and of Services, with problems that `starling check` lists.
const MAX_REPORTED_OBJECTS: usize = 20;

impl Running {
    pub(super) fn report(&mut self, watches: &Watches, own_namespace: &str) {
        let problems = self.plan.workloads.iter().filter(|(_, pod)| !pod.is_replaced).filter_map(|(uid, pod)| {
            let found = |text: &str| format!("{}/{}: {text}", pod.namespace, pod.name);
            if let Some(problem) = pod.problem.as_ref().or_else(|| self.pods.problem(uid)) {
                return Some(CheckReport::failed("pods", found(problem), ""));
            }
            if pod.lacks_sidecar {
                let hint =
                    "replace the pod; if the new one has none, let the API server reach the chart's webhook.port";
                return Some(CheckReport::warning("pods", found("it is labelled for a sidecar, and has none"), hint));
            }
            let hint = "a program with NET_ADMIN in the pod changes nftables";
            self.repaired.get(uid).map(|_| CheckReport::warning("pods", found("its rules were repaired"), hint))
        });

        let scope = if self.addresses.is_some() { "mesh names, cluster IPs and pod IPs" } else { "mesh names only" };
        let mut checks = vec![CheckReport::ok("pods", format!("{} captured, for {scope}", self.pods.sockets().len()))];
        checks.extend(self.addresses.iter().flat_map(Addresses::warnings));

        let without_address = self.pod_without_address();
        let hint = "replace the pod; the container runtime's cached CNI results do not list its address";
        checks.extend(without_address.iter().map(|problem| CheckReport::failed("pods", problem, hint)));

        checks.extend(problems.take(MAX_REPORTED_OBJECTS));
        checks.extend(self.service_warnings().take(MAX_REPORTED_OBJECTS));
        checks.extend(watches.error().map(|error| {
            CheckReport::warning(
                "kubernetes",
                format!("changes of pods are not seen: {error}"),
                "known pods keep working",
            )
        }));
        checks.extend(self.kept_protection().take(MAX_REPORTED_OBJECTS));
        checks.extend(self.upgrade_warning(watches, own_namespace));

        let hint = "until then, new pods are captured some seconds after their start";
        checks.extend(self.cni.problem.clone().map(|problem| CheckReport::failed("cni", problem, hint)));

        if checks != self.reported {
            for new in checks.iter().filter(|check| check.state != CheckState::Ok && !self.reported.contains(check)) {
                tracing::warn!("{}", new.found);
            }
            self.reported = checks;
        }

        let mut not_ready = self.cni.problem.clone();
        if not_ready.is_none() && !self.cni.has_plugin {
            not_ready = Some("the CNI plugin is being installed".to_owned());
        }
        let not_ready = not_ready.or_else(|| self.pods.blocker()).or(without_address);
        let not_ready = self.review_probation(not_ready);

        // The results for network policies change with the traffic, and those for resources are the same on all nodes.
        // So neither are logged.
        let of_network = self.pods.network_policies.checks(&self.plan, &self.workloads.policies());
        let checks = [self.reported.clone(), of_network, watches.refused_resources()].concat();
        self.workloads.set_status(checks, not_ready);
    }

    /// Describes a captured pod whose address is unknown. Such a pod fails the agent's readiness probe, because the same
    /// would happen on each node of a rollout.
    fn pod_without_address(&self) -> Option<String> {
        let pod = self.pods.without_address(&self.plan).next()?;
        Some(format!("{}/{} is captured, but its address is unknown", pod.namespace, pod.name))
    }

    /// Warns if a newer agent has not taken over this node. An agent that has taken over has its predecessor as a standby, so
    /// an agent without a standby is the old one.
    fn upgrade_warning(&self, watches: &Watches, own_namespace: &str) -> Option<CheckReport> {
        let pod = watches.upgrading_agent(own_namespace)?;
        if has_standby(&self.dirs.state_dir) {
            return None;
        }

        let hint = format!("if this lasts, `kubectl logs --namespace {own_namespace} {pod}` has the cause");
        Some(CheckReport::warning("upgrade", format!("the new agent {pod} has not taken over this node"), hint))
    }

    /// Returns why the agent is not ready. On probation, it must also reach other members and be able to capture pods.
    fn review_probation(&mut self, not_ready: Option<String>) -> Option<String> {
        let Some(probation) = &self.probation else { return not_ready };

        let mut problem = not_ready.or_else(|| self.workloads.mesh_problem());
        if probation.had_pods {
            problem = problem.or_else(|| self.failure_of_all_pods());
        }

        match &problem {
            Some(problem) => probation.on_problem(problem),
            None => self.probation = None,
        }
        problem
    }

    /// Returns a cause only if the capture of every running pod has failed. A single such pod must not block an upgrade.
    fn failure_of_all_pods(&self) -> Option<String> {
        let running = self.plan.workloads.iter().filter(|(_, pod)| pod.account.is_some() && pod.ip.is_some());
        let failures = running.map(|(uid, _)| self.pods.failure(uid)).collect::<Option<Vec<_>>>()?;
        failures.first().map(|cause| format!("no pod is captured: {cause}"))
    }

    /// Explains why a policy applies to a pod that its Service does not select.
    fn kept_protection(&self) -> impl Iterator<Item = CheckReport> {
        self.plan.workloads.values().filter_map(|pod| {
            let former = pod.former_offers.iter().filter(|offer| !offer.is_alias).map(|offer| offer.name.as_str());
            let services = former.collect::<Vec<_>>().join(", ");

            let found = format!("{}/{} keeps the policies of {services} until it is replaced", pod.namespace, pod.name);
            (!services.is_empty()).then(|| CheckReport::ok("pods", found))
        })
    }

    /// Reports each Service once, however many pods it has.
    fn service_warnings(&self) -> impl Iterator<Item = CheckReport> {
        let mut settings = BTreeSet::new();
        for pod in self.plan.workloads.values() {
            settings.extend(pod.warnings.iter().map(|warning| format!("namespace {}, {warning}", pod.namespace)));
        }

        let aliases = self.pods.refused_aliases().iter().map(|(alias, cause)| {
            let hint = "call the Service by its own name and the port number";
            CheckReport::warning("pods", format!("the alias {alias} is not offered: {cause}"), hint)
        });
        settings.into_iter().map(|found| CheckReport::warning("pods", found, "")).chain(aliases)
    }
}
