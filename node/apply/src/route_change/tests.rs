use std::time::Duration;

use serde_json::{Value, json};
use starling_admin::EndpointState;
use starling_documents::{ChangeOptions, TrialTerms};
use starling_manifest::Manifest;
use starling_routes::{AFFINITY, SPLIT_BY};

use starling_proto::joined;

use super::*;
use crate::fixture::{annotated, apply, instances, orders, route, rule, rule_at, store};

fn change_with(present: &[Value], route: &Value, options: &ChangeOptions) -> RouteChange {
    let before = store(present);
    let names = [Manifest::of_value(route).unwrap().document_name()];
    let change = RouteChange::of_stores(&names, &before, &apply(&before, route, options));
    RouteChange { instances: instances(&["v1", "v2", "1.5.0"]), ..change }
}

fn change(present: &[Value], route: &Value) -> RouteChange {
    change_with(present, route, &ChangeOptions::default())
}

fn causes(change: &RouteChange, intended: Option<usize>) -> String {
    joined(change.surprises(intended).iter().map(|surprise| &surprise.finding.message))
}

#[test]
fn effect_has_the_weights_and_then_the_shares_of_the_backends_with_instances() {
    let change = change(&[], &route(&[rule("orders-v1=3 orders-v2=1 orders-v3=4")]));

    let expected = "orders, all requests: orders-v1 37.5%, orders-v2 12.5%, orders-v3 50%; \
                    for now orders-v1 75%, orders-v2 25% (orders-v3: it has no instance) (HTTPRoute default/orders rule 1)";
    assert_eq!(change.common_effect(), [expected]);
    assert!(change.effect_by_host().is_empty());
}

#[test]
fn trial_has_an_effect_only_on_its_hosts() {
    let terms = TrialTerms::new(Duration::from_hours(1), vec!["a".to_owned()], clock::now_millis());
    let change = change_with(&[], &route(&[rule("orders-v2=1")]), &ChangeOptions { trial: Some(terms), force: false });

    assert_eq!(change.common_effect(), ["orders, all requests: any instance"]);
    assert_eq!(
        change.effect_by_host()["a"],
        ["orders, all requests: orders-v2 100% (HTTPRoute default/orders rule 1)"]
    );
}

#[test]
fn rule_after_a_redirect_to_https_is_no_surprise() {
    let filter = serde_json::json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}});
    let rules = [serde_json::json!({"filters": [filter]}), rule("orders-v1=1")];
    assert_eq!(causes(&change(&[], &route(&rules)), None), "");
}

#[test]
fn rules_that_would_not_do_what_they_say_are_surprises() {
    for (rules, expected) in [
        (vec![rule("orders-v1=1 orders-v3=1")], "cannot take its 50%: it has no instance"),
        (vec![rule("orders-v1=1"), rule("orders-v2=1")], "it would get no request: rule 1"),
        (vec![rule("orders-v1=0")], "500 no-backend"),
        (vec![rule("orders-v1=1 orders-v2=0"), rule_at("/a", "orders=1")], "would get requests at weight 0: rule 2"),
    ] {
        let causes = causes(&change(&[], &route(&rules)), None);
        assert!(causes.contains(expected), "{expected}: {causes}");
    }
}

#[test]
fn blocked_path_is_no_surprise() {
    assert_eq!(causes(&change(&[], &route(&[rule("orders-v1=1"), rule_at("/admin", "")])), None), "");
}

#[test]
fn route_may_precede_the_deployment() {
    let change = RouteChange { instances: Instances::default(), ..change(&[], &route(&[rule("orders-v3=1")])) };
    assert_eq!(causes(&change, None), "");
}

#[test]
fn existing_surprise_counts_only_in_the_intended_rule() {
    let broken = || rule("orders-v1=1 orders-v3=1");
    let change = change(&[route(&[broken()])], &route(&[broken(), rule_at("/a", "orders-v1=1")]));

    assert_eq!(causes(&change, None), "");
    assert_eq!(causes(&change, Some(1)), "");
    assert!(causes(&change, Some(0)).contains("cannot take its 50%"));
}

#[test]
fn share_of_an_unhealthy_version_may_fall_but_not_rise() {
    let causes_of = |weights| {
        let mut change = change(&[route(&[rule("orders-v1=1 orders-v2=1")])], &route(&[rule(weights)]));
        change.instances.endpoints.get_mut(&orders()).unwrap()[1].state = EndpointState::Unhealthy;
        causes(&change, None)
    };

    assert_eq!(causes_of("orders-v1=3 orders-v2=1"), "");
    assert!(causes_of("orders-v1=1 orders-v2=3").contains("cannot take its 75%: unhealthy on a"));
}

#[test]
fn open_breaker_neither_hides_a_share_nor_blocks_a_change() {
    let mut change = change(&[route(&[rule("orders-v1=9 orders-v2=1")])], &route(&[rule("orders-v1=4 orders-v2=1")]));
    change.instances.endpoints.get_mut(&orders()).unwrap()[1].state = EndpointState::Ejected;

    let effect = change.common_effect().remove(0);
    assert!(
        effect.contains("orders-v1 80%, orders-v2 20%; for now orders-v1 100% (orders-v2: ejected on a"),
        "{effect}"
    );
    assert_eq!(causes(&change, None), "");
}

#[test]
fn unmatched_requests_count_only_if_they_were_served() {
    let only = |prefix| route(&[rule_at(prefix, "orders-v1=1")]);

    assert!(change(&[], &only("/a")).leaves_unmatched());
    assert!(!change(&[only("/b")], &only("/a")).leaves_unmatched());
}

#[test]
fn lost_stickiness_and_shared_affinity_are_reported() {
    let with = |annotations| annotated(route(&[rule("orders-v1=1")]), annotations);
    let mut other = with(json!({AFFINITY: "spring"}));
    other["metadata"]["name"] = json!("other");

    let change = change(&[with(json!({SPLIT_BY: "cookie:session"})), other], &with(json!({AFFINITY: "spring"})));
    let route = change.routes().next().unwrap();
    assert!(change.loses_stickiness(route));
    assert_eq!(joined(change.same_affinity(route)), "HTTPRoute default/other");
}
