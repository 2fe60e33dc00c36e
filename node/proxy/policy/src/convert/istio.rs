//! Istio's `AuthorizationPolicy`.

use serde_json::Value;

use super::manifest::{
    Accounts, Gap, Operation, PolicySpec, Resource, Rule, Source, alternatives, filled, list, only, selected_services,
    service_name, text,
};
use crate::authorize::{Action, Mode};
use crate::path::PathPattern;

/// Namespace whose policies apply to the whole mesh, unless `meshConfig.rootNamespace` is set.
const ROOT_NAMESPACE: &str = "istio-system";
const SPEC: [&str; 5] = ["selector", "targetRef", "targetRefs", "action", "rules"];

/// Does the policy only mark requests for the log?
pub(super) fn is_audit(policy: &Resource<'_>) -> bool {
    policy.spec["action"] == "AUDIT"
}

/// Whether this is a DENY policy without rules, which has no effect.
pub(super) fn denies_nothing(policy: &Resource<'_>) -> bool {
    let rules = &policy.spec["rules"];
    let is_empty = rules.is_null() || rules.as_array().is_some_and(Vec::is_empty);
    policy.spec["action"] == "DENY" && is_empty && only(policy.spec, &SPEC, "spec").is_ok()
}

/// Converts a policy. Left out rules and conditions are added to `gaps`.
///
/// # Errors
/// If a part is missing without which the policy would apply to other services or do something else.
pub(super) fn convert(policy: &Resource<'_>, gaps: &mut Vec<Gap>) -> Result<PolicySpec, Gap> {
    let spec = policy.spec;
    if policy.namespace == ROOT_NAMESPACE {
        let reason = "policies of the root namespace apply to all namespaces: convert a copy for each namespace, or use \
                      `starling policy default deny` instead of an empty one";
        return Err(Gap::new("metadata.namespace", reason));
    }

    let action = match &spec["action"] {
        Value::Null => Action::Allow,
        action if action == "ALLOW" => Action::Allow,
        action if action == "DENY" => Action::Deny,
        other => return Err(Gap::new("spec.action", format!("{other} has no counterpart"))),
    };
    if !spec.is_null() {
        only(spec, &SPEC, "spec")?;
    }

    let rules = list(&spec["rules"], "spec.rules")?.iter().enumerate();
    let rules = rules.filter_map(|(index, written)| {
        let converted = rule(policy.namespace, written, &format!("spec.rules[{index}]"), gaps);
        converted.map_err(|gap| gaps.push(gap)).ok()
    });
    Ok(PolicySpec {
        rules: rules.collect(),
        services: services(policy)?,
        action,
        mode: if is_dry_run(policy) { Mode::Audit } else { Mode::Enforce },
    })
}

fn is_dry_run(policy: &Resource<'_>) -> bool {
    let value = policy.metadata["annotations"]["istio.io/dry-run"].as_str();
    value.is_some_and(|value| ["1", "t", "T", "true", "TRUE", "True"].contains(&value))
}

fn services(policy: &Resource<'_>) -> Result<Vec<String>, Gap> {
    let spec = policy.spec;
    let mut targets: Vec<_> = list(&spec["targetRefs"], "spec.targetRefs")?.iter().collect();
    if !spec["targetRef"].is_null() {
        targets.push(&spec["targetRef"]);
    }

    if targets.is_empty() {
        return selected_services(policy.namespace, &spec["selector"], "spec.selector");
    }
    if !spec["selector"].is_null() {
        return Err(Gap::new("spec.selector", "Istio refuses a selector beside targetRefs"));
    }

    let of_target = |target: &Value| {
        let place = "spec.targetRefs";
        only(target, &["group", "kind", "name", "namespace"], place)?;
        let is_own = target["namespace"].is_null() || target["namespace"] == policy.namespace;
        let is_core = target["group"].is_null() || target["group"] == "" || target["group"] == "core";
        if target["kind"] != "Service" || !is_core || !is_own {
            return Err(Gap::new(place, "only a Service of the policy's namespace has a counterpart"));
        }
        service_name(policy.namespace, text(&target["name"], place)?, place)
    };
    targets.into_iter().map(of_target).collect()
}

fn rule(namespace: &str, written: &Value, place: &str, gaps: &mut Vec<Gap>) -> Result<Rule, Gap> {
    let mut converted = Rule::default();
    for (field, value) in filled(written, place)? {
        let place = format!("{place}.{field}");
        match field {
            "from" => {
                let sources =
                    alternatives(value, &place, gaps, |entry, place, gaps| callers(namespace, entry, place, gaps))?;
                converted.from = sources.concat();
            }
            "to" => converted.to = alternatives(value, &place, gaps, operation)?,
            "when" => return Err(Gap::new(place, "conditions on attributes have no counterpart")),
            _ => return Err(Gap::new(place, "this field has no counterpart")),
        }
    }
    Ok(converted)
}

/// An entry of `from`: one of its callers must match.
fn callers(namespace: &str, entry: &Value, place: &str, gaps: &mut Vec<Gap>) -> Result<Vec<Source>, Gap> {
    only(entry, &["source"], place)?;
    let place = &format!("{place}.source");
    let mut accounts: Option<Vec<Accounts>> = None;
    for (field, value) in filled(&entry["source"], place)? {
        let place = format!("{place}.{field}");
        let parse = |text: &str| match field {
            "principals" => Accounts::of_principal(text),
            "namespaces" => Accounts::of_namespaces(text),
            "serviceAccounts" => Accounts::of_service_account(namespace, text),
            "ipBlocks" | "notIpBlocks" | "remoteIpBlocks" | "notRemoteIpBlocks" => {
                Err("an IP address is no identity of a caller".to_owned())
            }
            "requestPrincipals" | "notRequestPrincipals" => Err("tokens of end users have no counterpart".to_owned()),
            _ if field.starts_with("not") => Err("exceptions have no counterpart: name the callers".to_owned()),
            _ => Err("this field has no counterpart".to_owned()),
        };
        let found = alternatives(value, &place, gaps, |item, place, _| {
            let accounts = text(item, place).and_then(|text| parse(text).map_err(|reason| Gap::new(place, reason)))?;
            accounts.condition(namespace).map_err(|reason| Gap::new(place, reason))?;
            Ok(accounts)
        })?;

        accounts = Some(match accounts {
            None => found,
            Some(before) => {
                let pairs = before.iter().flat_map(|earlier| found.iter().map(|other| earlier.and(other)));
                let common = pairs.filter_map(Result::transpose).collect::<Result<_, _>>();
                common.map_err(|reason| Gap::new(place, reason))?
            }
        });
    }

    let conditions = accounts.iter().flatten().map(|accounts| accounts.condition(namespace));
    let conditions: Vec<_> = conditions.collect::<Result<_, _>>().map_err(|reason| Gap::new(place, reason))?;
    if conditions.is_empty() { Err(Gap::new(place, "it matches no caller")) } else { Ok(conditions) }
}

/// An entry of `to`: all its fields must match.
fn operation(entry: &Value, place: &str, gaps: &mut Vec<Gap>) -> Result<Operation, Gap> {
    only(entry, &["operation"], place)?;
    let place = &format!("{place}.operation");
    let mut converted = Operation::default();
    let mut is_http = false;
    let set = filled(&entry["operation"], place)?;
    if set.is_empty() {
        return Err(Gap::new(place, "Istio refuses an empty operation"));
    }

    for (field, value) in set {
        let place = format!("{place}.{field}");
        match field {
            "methods" if list(value, &place)?.iter().any(|method| method == "*") => is_http = true,
            "methods" => converted.methods = alternatives(value, &place, gaps, |item, place, _| method(item, place))?,
            "paths" => converted.paths = alternatives(value, &place, gaps, |item, place, _| path(item, place))?,
            "ports" => {
                let reason =
                    "this is a port of the pods, and `ports` here is the one that callers use: write the rule by hand";
                return Err(Gap::new(place, reason));
            }
            "hosts" | "notHosts" => return Err(Gap::new(place, "the host of a request has no counterpart")),
            _ if field.starts_with("not") => {
                return Err(Gap::new(place, "exceptions have no counterpart: name what the rule is for"));
            }
            _ => return Err(Gap::new(place, "this field has no counterpart")),
        }
    }

    if is_http && converted.paths.is_empty() {
        converted.paths = vec!["*".to_owned()];
    }
    Ok(converted)
}

fn method(value: &Value, place: &str) -> Result<String, Gap> {
    let method = text(value, place)?;
    let is_method = !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    if is_method {
        Ok(method.to_owned())
    } else {
        Err(Gap::new(place, format!("'{method}' is no method: write it in capitals")))
    }
}

fn path(value: &Value, place: &str) -> Result<String, Gap> {
    let path = text(value, place)?;
    if path.contains("{*") {
        return Err(Gap::new(place, format!("'{path}': path templates have no counterpart")));
    }
    path.parse::<PathPattern>().map_err(|reason| Gap::new(place, reason))?;
    Ok(path.to_owned())
}
