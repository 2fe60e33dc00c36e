use starling_manifest::Manifest;

use super::*;
use crate::fixture::{annotated, instances, orders, route, rule, rule_at, split_rule, store};
use crate::preview::table_of;

const VERSIONS: &[&str] = &["v1", "v2", "1.5.0", "2.0", "2_0"];

/// Makes and checks a split, and passes it to `inspect`.
fn with_split<T>(
    documents: &[Value],
    rule: Option<&str>,
    weights: &str,
    inspect: impl FnOnce(Split<'_>, &Route) -> T,
) -> Result<T, Refusal> {
    let store = store(documents);
    let table = table_of(&store);
    let service = orders();
    let instances = instances(VERSIONS);
    let weights: Vec<_> = weights.split(' ').map(|weight| weight.parse().unwrap()).collect();

    let split = Split::new(&store, &table, Some(&instances), &service, rule, &weights)?;
    let route = Manifest::of_value(&split.document).unwrap().route(&store, None).unwrap();
    split.check(&route, Some(&instances))?;
    Ok(inspect(split, &route))
}

/// The weights of each rule after a split.
fn weights_after(rules: &[Value], rule: Option<&str>, weights: &str) -> Result<Vec<String>, Refusal> {
    let weight = |backend: &Backend| format!("{}={}", backend.service.name(), backend.weight);
    with_split(&[route(rules)], rule, weights, |_, route| {
        route.rules.iter().map(|rule| joined(rule.destinations().map(weight))).collect()
    })
}

#[test]
fn service_without_a_route_gets_one_at_its_port() {
    let document = with_split(&[], None, "v1=95 1.5.0=5", |split, _| split.document).unwrap();
    assert_eq!(document, route(&[split_rule("orders-v1=95 orders-1-5-0=5")]));
}

#[test]
fn rule_that_splits_is_changed_rather_than_the_default_rule() {
    let rules = [rule("orders-v1=1"), rule_at("/a", "orders-v1=9 orders-v2=1")];
    assert_eq!(weights_after(&rules, None, "v2=3").unwrap(), ["orders-v1=1", "orders-v1=9, orders-v2=3"]);
}

#[test]
fn other_backends_share_what_percentages_leave() {
    let after =
        |weights| weights_after(&[rule("orders-v1=3 orders-v2=1")], None, weights).map_err(|refusal| refusal.message);

    assert_eq!(after("v2=100%").unwrap(), ["orders-v1=0, orders-v2=100"]);
    assert_eq!(after("1.5.0=20%").unwrap(), ["orders-v1=60, orders-v2=20, orders-1-5-0=20"]);
    assert_eq!(after("v1=5% v2=5%").unwrap_err(), "no backend would get the other 90%");
    assert_eq!(after("v1=99% v2=5%").unwrap_err(), "the percentages add up to 104");
    assert_eq!(after("v1=95 v2=5%").unwrap_err(), "weights and percentages are mixed");
}

#[test]
fn route_without_a_default_rule_gets_one() {
    let rules = [rule_at("/a", "orders-v1=1")];
    assert_eq!(weights_after(&rules, None, "v2=3").unwrap(), ["orders-v1=1", "orders-v2=3"]);
}

#[test]
fn one_of_several_splitting_rules_must_be_named() {
    let rules = ["/a", "/b"].map(|prefix| rule_at(prefix, "orders-v1=9 orders-v2=1"));

    assert_eq!(weights_after(&rules, None, "v2=3").unwrap_err().kind, RefusalKind::Invalid);
    assert_eq!(weights_after(&rules, Some("3"), "v2=3").unwrap_err().kind, RefusalKind::NotFound);
    for name in ["2", "orders/2"] {
        let weights = weights_after(&rules, Some(name), "v2=3").unwrap();
        assert_eq!(weights, ["orders-v1=9, orders-v2=1", "orders-v1=9, orders-v2=3"]);
    }
}

#[test]
fn backend_that_is_listed_twice_gets_the_weight_once() {
    let rules = [rule("orders-v1=1 orders-v1=1")];
    assert_eq!(weights_after(&rules, None, "v1=7").unwrap(), ["orders-v1=7, orders-v1=0"]);
}

#[test]
fn full_rule_drops_its_oldest_retired_backends() {
    let retired: Vec<_> = (1..MAX_BACKENDS).map(|release| format!("orders-r{release}=0")).collect();
    let rules = [rule(&format!("orders-v1=1 {}", retired.join(" ")))];

    let weights = weights_after(&rules, None, "v1=0 v2=1").unwrap();
    assert_eq!(weights, [format!("orders-v1=0, {}, orders-v2=1", joined(&retired[2..]))]);
}

#[test]
fn only_a_split_of_versions_falls_back_to_other_versions() {
    for (before, weights, after) in [
        (rule("orders=1"), "v1=100%", split_rule("orders=0 orders-v1=100")),
        (split_rule("orders-v1=1"), "v2=100%", split_rule("orders-v1=0 orders-v2=100")),
        (split_rule("orders-v1=1"), "orders=100%", rule("orders-v1=0 orders=100")),
    ] {
        let document = with_split(&[route(&[before])], None, weights, |split, _| split.document).unwrap();
        assert_eq!(document["spec"]["rules"][0], after, "{weights}");
    }
}

#[test]
fn share_is_not_left_with_a_version_that_a_deployment_has_replaced() {
    let replaced = [split_rule("orders-r1=100")];

    let refusal = weights_after(&replaced, None, "v2=5%").unwrap_err();
    assert!(refusal.message.starts_with("orders-r1 would keep a share, but version"), "{refusal}");
    assert_eq!(weights_after(&replaced, None, "v1=95% v2=5%").unwrap(), ["orders-r1=0, orders-v1=95, orders-v2=5"]);
}

#[test]
fn likely_mistakes_are_refused() {
    for (weights, kind, cause) in [
        ("v1=0 v2=0", RefusalKind::Invalid, "all weights would be 0"),
        ("v1=0 v2=0 v3=1", RefusalKind::NotFound, "no instance of orders-v3"),
        ("v1=1 w2=0", RefusalKind::Denied, "has no version w2"),
        ("2.0=1", RefusalKind::Invalid, "both called 2-0"),
    ] {
        let refusal = weights_after(&[rule("orders-v1=9 orders-v2=1")], None, weights).unwrap_err();
        assert_eq!(refusal.kind, kind, "{weights}");
        assert!(refusal.message.contains(cause), "{refusal}");
    }
}

#[test]
fn unnamed_backend_and_weighted_standby_are_reported() {
    let before = annotated(route(&[rule("orders-v1=1 orders-v2=1")]), json!({"starling.mesh/standby": "orders-v2"}));

    let checked = with_split(&[before], None, "v2=5", |split, route| {
        let findings = split.unweighted(route);
        assert!(matches!(findings[..], [Unweighted::Unnamed(_), Unweighted::Standby(_)]), "{findings:?}");
    });
    checked.unwrap();
}

#[test]
fn keep_version_is_needed_for_cookies_and_affinity_unless_it_moves_users() {
    let release = json!({SPLIT_BY: "header:x-user", AFFINITY: "spring"});

    for (annotations, weights, expected) in [
        (&json!({SPLIT_BY: "header:x-user"}), "orders-v1=1", false),
        (&json!({SPLIT_BY: "cookie:session"}), "orders-v1=1", true),
        (&json!({SPLIT_BY: "cookie:session", KEEP_VERSION: "on"}), "orders-v1=1", false),
        (&release, "orders-v1=1 orders-v2=0", true),
        (&release, "orders-v1=1 orders-v2=1", false),
    ] {
        let before = annotated(route(&[rule(weights)]), annotations.clone());
        let is_needed = with_split(&[before], None, "v2=5", |split, _| split.needs_keep_version()).unwrap();
        assert_eq!(is_needed, expected, "{annotations} {weights}");
    }
}

#[test]
fn service_of_another_namespace_is_named_with_that_namespace() {
    let after = |documents: &[Value], weights| {
        let describe = |backend: &Backend| format!("{}={}", backend.service, backend.weight);
        let inspect =
            |split: Split<'_>, route: &Route| (split.document, joined(route.rules[0].destinations().map(describe)));
        with_split(documents, None, weights, inspect).unwrap()
    };

    let (document, weights) = after(&[], "orders.shop=10% orders=90%");
    assert_eq!(weights, "orders.shop=10, orders=90");

    let documents = [document];
    assert_eq!(after(&documents, "orders.shop=50%").1, "orders.shop=50, orders=50");
    assert_eq!(after(&documents, "orders=100%").1, "orders.shop=0, orders=100");
    assert_eq!(after(&documents, "orders.default=3").1, "orders.shop=10, orders=3");
}
