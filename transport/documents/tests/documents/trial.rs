//! The version in effect on a host while a change is on trial, and after it.

use std::time::Duration;

use serde_json::{Value, json};
use starling_documents::{
    Arrivals, Author, ChangeOptions, ChangeOutcome, DefaultAction, Document, DocumentName, Draft, Hash, HostTime,
    MeshDocument, MeshSpec, Refusal, RefusalKind, Store, Trial, TrialDocument, TrialTerms,
};

use crate::signer::{Key, OWNER, domain, key, with};

const ALICE: u8 = 3;
const BOB: u8 = 4;
/// When the hosts get the trial, in Unix seconds.
const START: u64 = 1_000;
const SECONDS: u64 = 600;

/// A mesh with two editors and one policy, on its second revision.
fn mesh() -> Store {
    let administrator = |seed| json!({ "name": "editor", "key": key(seed), "role": "editor", "namespaces": ["shop"] });
    let spec = json!({
        "term": 1, "owner": key(OWNER), "recovery": key(2), "authorities": [],
        "administrators": [administrator(ALICE), administrator(BOB)],
    });
    let draft = Draft {
        name: MeshDocument::name(),
        revision: 1,
        seen: Vec::new(),
        signed_at: 0,
        body: Some(spec.to_string().into()),
        fingerprint: None,
        source: None,
    };
    let mut store = with(&[&Document::sign(draft, &domain(), &Key::new(OWNER)).unwrap()]);
    apply(&mut store, &policy(), Some(json!({ "by": 1 })), OWNER);
    apply(&mut store, &policy(), Some(json!({ "by": 2 })), BOB);
    store
}

fn policy() -> DocumentName {
    DocumentName { kind: "Rule".into(), namespace: "shop".into(), name: "orders".into() }
}

fn apply(store: &mut Store, name: &DocumentName, content: Option<Value>, signer: u8) {
    let draft = store.draft(key(signer), name.clone(), content.map(|body| body.to_string().into()), 0);
    let merged = store.merge(vec![Document::sign(draft, &domain(), &Key::new(signer)).unwrap()], 0);
    assert!(merged.changed && merged.refused.is_empty() && merged.lost.is_empty(), "{merged:?}");
}

fn change_mesh(store: &mut Store, change: impl FnOnce(&mut MeshSpec)) {
    let mut spec = store.mesh().unwrap().spec.clone();
    change(&mut spec);
    let signed = Document::sign(store.draft_mesh(&spec, 0), &domain(), &Key::new(OWNER)).unwrap();
    assert!(store.merge(vec![signed], 0).changed);
}

fn trial(store: &Store, tried: &DocumentName, content: Option<Value>, hosts: &[&str]) -> Trial {
    Trial {
        kind: tried.kind.clone(),
        name: tried.name.clone(),
        content,
        covers: store.ordinary(tried).covered(),
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        until: (START + SECONDS) * 1_000,
        seconds: SECONDS,
        result: None,
    }
}

fn sign_trial(store: &mut Store, tried: &DocumentName, trial: &Trial, signer: u8) {
    apply(store, &TrialDocument::name(tried), Some(serde_json::to_value(trial).unwrap()), signer);
}

/// Tries `{"by": "trial"}`.
fn try_change(store: &mut Store, signer: u8) {
    let trial = trial(store, &policy(), Some(json!({ "by": "trial" })), &[]);
    sign_trial(store, &policy(), &trial, signer);
}

fn at(seconds: u64) -> HostTime {
    HostTime { unix: seconds * 1_000, uptime: seconds * 1_000, boot: "first".to_owned() }
}

/// The content in effect on a host.
fn held(store: &Store, arrivals: &Arrivals, host: &str) -> Option<Value> {
    let held = store.with_trials(|trial| arrivals.is_running(trial.id) && trial.is_for(host));
    held.ordinary(&policy()).value().map(|body| body["by"].clone())
}

#[test]
fn trial_holds_until_the_first_of_its_ends() {
    let mut store = mesh();
    try_change(&mut store, ALICE);
    // Seconds since the arrival by the clock, and seconds since then or since the host was started again.
    for (case, clock, uptime, boot, holds) in [
        ("at once", 0, 0, "first", true),
        ("shortly before the end", 599, 599, "first", true),
        ("at the end", 600, 600, "first", false),
        ("the clock was set back", 10, 600, "first", false),
        ("the clock was set to a time before the arrival", -1, 10, "first", false),
        ("the clock jumped ahead", 86_400, 10, "first", false),
        ("the host slept", 600, 10, "first", false),
        ("the host was started again", 300, 200, "second", true),
        ("the host was off at the end", 700, 5, "second", false),
        ("the host was started again, and its clock was set back", 10, 600, "second", false),
    ] {
        let mut arrivals = Arrivals::default();
        assert_eq!(arrivals.update(&store, &[], &at(START)).len(), 1);
        let mut arrivals = Arrivals::parse(&arrivals.to_text());
        let started = if boot == "first" { START } else { 0 };
        let now = HostTime {
            unix: (START.cast_signed() + clock).cast_unsigned() * 1_000,
            uptime: (started + uptime) * 1_000,
            boot: boot.to_owned(),
        };
        assert_eq!(arrivals.expire(&now), !holds, "{case}");
        assert_eq!(held(&store, &arrivals, "a"), Some(if holds { json!("trial") } else { json!(2) }), "{case}");
        // The clock is right again, the host restarts, and the documents arrive once more.
        let mut later = Arrivals::parse(&arrivals.to_text());
        assert!(later.update(&store, &[], &at(START + 300)).is_empty());
        assert!(holds || !later.is_running(store.trials().next().unwrap().id), "{case}: it began again");
    }
}

#[test]
fn host_that_gets_a_trial_late_ends_it_with_the_others_or_never_begins_it() {
    let mut store = mesh();
    try_change(&mut store, ALICE);
    let mut arrivals = Arrivals::default();
    arrivals.update(&store, &[], &at(START + 590));
    assert_eq!(arrivals.next_end(&at(START + 590)), Some(Duration::from_secs(10)));
    assert_eq!(held(&store, &arrivals, "a"), Some(json!("trial")));
    arrivals.expire(&at(START + 600));
    assert_eq!((held(&store, &arrivals, "a"), arrivals.next_end(&at(START + 600))), (Some(json!(2)), None));
    let mut off = Arrivals::default();
    off.update(&store, &[], &at(START + 600));
    assert_eq!(held(&store, &off, "a"), Some(json!(2)));
}

/// Changes while a trial of Alice runs, and what holds after them: with the trial, and after its time.
#[test]
fn other_changes_leave_a_trial_alone_and_newer_versions_end_it() {
    type Change = fn(&mut Store);
    let remove = |store: &mut Store, signer: u8| {
        change_mesh(store, |spec| spec.administrators.retain(|administrator| administrator.key != key(signer)));
    };
    let cases: [(&str, Change, Value, Value); 8] = [
        ("none", |_| {}, json!("trial"), json!(2)),
        ("a newer version", |store| apply(store, &policy(), Some(json!({ "by": 3 })), BOB), json!(3), json!(3)),
        ("a deletion", |store| apply(store, &policy(), None, BOB), Value::Null, Value::Null),
        (
            "the owner signs the covered version again",
            |store| apply(store, &policy(), Some(json!({ "by": 2 })), OWNER),
            json!("trial"),
            json!(2),
        ),
        (
            "another document",
            |store| {
                apply(store, &DocumentName { name: "db".into(), ..policy() }, Some(json!({})), BOB);
                change_mesh(store, |spec| spec.authorization.default = DefaultAction::Deny);
            },
            json!("trial"),
            json!(2),
        ),
        ("the signer of the covered version is removed", |_| {}, json!("trial"), json!(1)),
        ("the signer of the trial is removed", |_| {}, json!(2), json!(2)),
        (
            "a trial of another administrator",
            |store| {
                let other = trial(store, &policy(), Some(json!({ "by": "other" })), &[]);
                sign_trial(store, &policy(), &other, BOB);
            },
            json!("other"),
            json!(2),
        ),
    ];
    for (case, change, during, after) in cases {
        let mut store = mesh();
        let mut arrivals = Arrivals::default();
        try_change(&mut store, ALICE);
        arrivals.update(&store, &[], &at(START));
        change(&mut store);
        match case {
            "the signer of the covered version is removed" => remove(&mut store, BOB),
            "the signer of the trial is removed" => remove(&mut store, ALICE),
            _ => {}
        }
        arrivals.update(&store, &[], &at(START + 1));
        assert_eq!(held(&store, &arrivals, "a").unwrap_or_default(), during, "{case}");
        arrivals.expire(&at(START + SECONDS));
        assert_eq!(held(&store, &arrivals, "a").unwrap_or_default(), after, "{case}");
    }
}

#[test]
fn trial_that_gave_way_to_another_one_does_not_return() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    try_change(&mut store, ALICE);
    arrivals.update(&store, &[], &at(START));
    let other = trial(&store, &policy(), Some(json!({ "by": "other" })), &[]);
    sign_trial(&mut store, &policy(), &other, BOB);
    arrivals.update(&store, &[], &at(START + 1));
    change_mesh(&mut store, |spec| spec.administrators.retain(|administrator| administrator.key != key(BOB)));
    arrivals.update(&store, &[], &at(START + 2));
    assert_eq!(held(&store, &arrivals, "a"), Some(json!(1)), "the trial of Alice is over");
}

#[test]
fn trial_that_the_owner_signs_again_for_a_removed_administrator_is_the_same_one() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    try_change(&mut store, ALICE);
    arrivals.update(&store, &[], &at(START));
    let mut after = store.mesh().unwrap().spec.clone();
    after.administrators.retain(|administrator| administrator.key != key(ALICE));
    let again = store.sign_again(&after, &Key::new(OWNER), |_| true).unwrap();
    store.merge(again, 0);
    change_mesh(&mut store, |spec| *spec = after);
    assert!(arrivals.update(&store, &[], &at(START + 599)).is_empty());
    assert_eq!(held(&store, &arrivals, "a"), Some(json!("trial")));
    assert_eq!(arrivals.next_end(&at(START + 599)), Some(Duration::from_secs(1)));
}

#[test]
fn only_the_named_hosts_use_a_trial_and_a_new_one_adds_hosts() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    let hosts = |store: &Store, arrivals: &Arrivals| ["a", "b"].map(|host| held(store, arrivals, host).unwrap());
    let first = trial(&store, &policy(), Some(json!({ "by": "trial" })), &["a"]);
    sign_trial(&mut store, &policy(), &first, ALICE);
    arrivals.update(&store, &[], &at(START));
    assert_eq!(hosts(&store, &arrivals), [json!("trial"), json!(2)]);
    sign_trial(&mut store, &policy(), &Trial { hosts: vec!["a".into(), "b".into()], ..first }, ALICE);
    assert_eq!(arrivals.update(&store, &[], &at(START + 1)).len(), 1);
    assert_eq!(hosts(&store, &arrivals), [json!("trial"), json!("trial")]);
}

#[test]
fn default_of_authorization_can_be_tried_and_nothing_else_of_the_mesh_document() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    let name = MeshDocument::name();
    let mut body = trial(&store, &name, Some(json!({ "default": "Deny" })), &[]);
    sign_trial(&mut store, &name, &body, OWNER);
    change_mesh(&mut store, |spec| spec.administrators.truncate(1));
    arrivals.update(&store, &[], &at(START));
    let held = |store: &Store, arrivals: &Arrivals| {
        let held = store.with_trials(|trial| arrivals.is_running(trial.id));
        let spec = &held.mesh().unwrap().spec;
        (spec.authorization.default, spec.administrators.len())
    };
    assert_eq!(held(&store, &arrivals), (DefaultAction::Deny, 1));
    change_mesh(&mut store, |spec| spec.authorization.default = DefaultAction::Audit);
    arrivals.update(&store, &[], &at(START + 1));
    assert_eq!(held(&store, &arrivals), (DefaultAction::Audit, 1));
    // Only the owner may try it, and nobody a revocation.
    body.until += 1;
    let draft =
        |store: &Store| store.draft(key(BOB), TrialDocument::name(&name), Some(serde_json::to_vec(&body).unwrap()), 0);
    let by_editor = Document::sign(draft(&store), &domain(), &Key::new(BOB)).unwrap();
    assert_eq!(store.merge(vec![by_editor], 0).refused.len(), 1);
    let revocation = DocumentName::cluster_wide("Revocation", "x");
    let in_namespace = DocumentName { namespace: "shop".into(), ..name };
    for (tried, signer) in [(revocation, OWNER), (in_namespace, ALICE)] {
        let body = trial(&store, &tried, Some(json!({ "default": "Allow" })), &[]);
        sign_trial(&mut store, &tried, &body, signer);
        assert_eq!(store.trial_of(&tried), None, "{tried}");
    }
    arrivals.update(&store, &[], &at(START + 2));
    assert_eq!(held(&store, &arrivals), (DefaultAction::Audit, 1));
}

#[test]
fn trial_with_a_condition_of_a_later_version_has_no_effect() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    let mut body = serde_json::to_value(trial(&store, &policy(), None, &[])).unwrap();
    body["zones"] = json!(["eu-1a"]);
    apply(&mut store, &TrialDocument::name(&policy()), Some(body), ALICE);
    assert!(arrivals.update(&store, &[], &at(START)).is_empty());
    assert_eq!(held(&store, &arrivals, "a"), Some(json!(2)));
}

#[test]
fn ends_that_nobody_can_reach_are_no_error_and_former_trials_are_limited() {
    let mut store = mesh();
    let mut arrivals = Arrivals::default();
    let endless = Trial { until: u64::MAX, ..trial(&store, &policy(), None, &[]) };
    sign_trial(&mut store, &policy(), &endless, ALICE);
    arrivals.update(&store, &[], &at(START));
    assert_eq!(arrivals.next_end(&at(START)), Some(Duration::from_secs(SECONDS)));
    let former =
        (0..1_100_u64).map(|number| format!("{} over {number} 1 0 0 first\n", Hash::of(&number.to_be_bytes())));
    let mut arrivals = Arrivals::parse(&(former.collect::<String>() + &arrivals.to_text()));
    assert_eq!(arrivals.update(&store, &[], &at(START)), []);
    assert_eq!(arrivals.to_text().lines().count(), 1_001);
}

/// `now`: Unix seconds.
fn author<'a>(store: &'a Store, signer: &'a Key, now: u64) -> Author<'a> {
    Author { signer, present: store, store, now_ms: now * 1_000, change_id: 0, source: None }
}

/// Changes the policy as the owner, and merges the signed documents.
fn change_policy(store: &mut Store, by: u8, options: &ChangeOptions, now: u64) -> Result<ChangeOutcome, Refusal> {
    let outcome = author(store, &Key::new(OWNER), now).change(&policy(), Some(json!({ "by": by })), options)?;
    if let ChangeOutcome::Signed(signed) = &outcome {
        assert!(store.merge(signed.clone(), now).changed);
    }
    Ok(outcome)
}

const PERMANENT: ChangeOptions = ChangeOptions { trial: None, force: false };
const FORCED: ChangeOptions = ChangeOptions { trial: None, force: true };

fn mesh_with_running_trial() -> Store {
    let mut store = mesh();
    let terms = TrialTerms::new(Duration::from_secs(SECONDS), Vec::new(), START * 1_000);
    change_policy(&mut store, 3, &ChangeOptions { trial: Some(terms), force: false }, START).unwrap();
    store
}

#[test]
fn running_trial_blocks_other_changes_unless_forced() {
    let mut store = mesh_with_running_trial();
    assert!(matches!(change_policy(&mut store, 2, &PERMANENT, START), Ok(ChangeOutcome::Blocked(_))));
    assert!(matches!(change_policy(&mut store, 4, &PERMANENT, START), Ok(ChangeOutcome::Blocked(_))));

    change_policy(&mut store, 4, &FORCED, START).unwrap();
    assert_eq!(store.ordinary(&policy()).value(), Some(json!({ "by": 4 })));
    assert!(!store.trial_of(&policy()).unwrap().is_open(&store));
}

#[test]
fn content_of_an_expired_trial_is_applied_only_with_force() {
    let mut store = mesh_with_running_trial();
    let end = START + SECONDS;
    assert_eq!(change_policy(&mut store, 3, &PERMANENT, end).unwrap_err().kind, RefusalKind::Denied);

    change_policy(&mut store, 3, &FORCED, end).unwrap();
    assert_eq!(store.ordinary(&policy()).value(), Some(json!({ "by": 3 })));
}

#[test]
fn undo_after_confirmation_discards_a_later_change_only_with_force() {
    let mut store = mesh_with_running_trial();
    let owner = Key::new(OWNER);
    let confirmed = author(&store, &owner, START).confirm(store.trial_of(&policy()).unwrap()).unwrap();
    store.merge(confirmed, START);
    change_policy(&mut store, 4, &PERMANENT, START).unwrap();

    let undo = |force| author(&store, &owner, START).undo(store.trial_of(&policy()).unwrap(), force);
    assert_eq!(undo(false).unwrap_err().kind, RefusalKind::Denied);

    let undone = undo(true).unwrap();
    store.merge(undone, START);
    assert_eq!(store.ordinary(&policy()).value(), Some(json!({ "by": 2 })));
}

#[test]
fn default_that_only_the_lost_revision_changed_is_signed_again() {
    let present = mesh();
    let mut store = present.clone();
    change_mesh(&mut store, |spec| spec.authorization.default = DefaultAction::Deny);

    let author =
        Author { signer: &Key::new(OWNER), present: &present, store: &store, now_ms: 0, change_id: 1, source: None };
    let allow = Some(json!({ "default": "Allow" }));
    let ChangeOutcome::Signed(signed) = author.change(&MeshDocument::name(), allow, &ChangeOptions::default()).unwrap()
    else {
        panic!("publishing nothing would restore the Deny");
    };

    store.merge(signed, 0);
    assert_eq!(store.mesh().unwrap().spec.authorization.default, DefaultAction::Allow);
}
