#[path = "../../tests/documents/signer.rs"]
mod signer;

use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Map, json};

use super::*;
use crate::{Administrator, Authority, Authorization, Change, DefaultAction, Role};
use signer::{Key, OWNER, domain, key, store, with};

const RECOVERY: u8 = 2;
const ALICE: u8 = 3;
const BOB: u8 = 4;
const STRANGER: u8 = 8;

fn spec(term: u64, owner: u8, recovery: u8, administrators: &[(u8, Role, &str)]) -> MeshSpec {
    let administrator = |(seed, role, namespace): &(u8, Role, &str)| Administrator {
        name: format!("administrator-{seed}"),
        key: key(*seed),
        role: *role,
        namespaces: vec![(*namespace).to_owned()],
    };
    MeshSpec {
        term,
        owner: key(owner),
        recovery: key(recovery),
        authorities: Vec::new(),
        administrators: administrators.iter().map(administrator).collect(),
        changes: Vec::new(),
        authorization: Authorization::default(),
        all_ports: false,
        traceparent: None,
        other: Map::new(),
    }
}

fn mesh(spec: &MeshSpec, revision: u64, signer: u8) -> Document {
    mesh_after(&[], spec, revision, signer)
}

fn mesh_after(seen: &[&Document], spec: &MeshSpec, revision: u64, signer: u8) -> Document {
    let body = Some(serde_json::to_vec(spec).unwrap());
    let seen = seen.iter().map(|document| document.hash()).collect();
    let draft =
        Draft { name: MeshDocument::name(), revision, seen, signed_at: 0, body, fingerprint: None, source: None };
    Document::sign(draft, &domain(), &Key::new(signer)).unwrap()
}

fn rule(name: &str, revision: u64, signer: u8, seen: &[&Document]) -> Document {
    let name = DocumentName { kind: "Rule".into(), namespace: "shop".into(), name: name.into() };
    let body = Some(json!({ "by": signer, "revision": revision }).to_string().into_bytes());
    let seen = seen.iter().map(|document| document.hash()).collect();
    Document::sign(
        Draft { name, revision, seen, signed_at: 0, body, fingerprint: None, source: None },
        &domain(),
        &Key::new(signer),
    )
    .unwrap()
}

/// Both editors of `shop`.
fn editors() -> Vec<(u8, Role, &'static str)> {
    vec![(ALICE, Role::Editor, "shop"), (BOB, Role::Editor, "shop")]
}

fn in_effect(store: &Store, document: &Document) -> Option<PublicKey> {
    store.effective(document.name()).map(|found| found.document.signer())
}

#[test]
fn document_of_a_removed_administrator_gives_way_to_the_last_one_of_another() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let alice = rule("orders", 1, ALICE, &[]);
    let bob = rule("orders", 1 << 53, BOB, &[]);
    let mut store = with(&[&first, &alice, &bob]);
    assert_eq!(in_effect(&store, &alice), Some(key(BOB)));
    let without_bob = mesh(&spec(1, OWNER, RECOVERY, &editors()[..1]), 2, OWNER);
    assert!(store.merge(vec![without_bob], 0).changed);
    assert_eq!(in_effect(&store, &alice), Some(key(ALICE)));
    let refused = store.merge(vec![bob], 0).refused;
    assert!(matches!(refused[..], [(_, DocumentError::NoRight { .. })]), "{refused:?}");
    assert_eq!(
        store.draft(key(ALICE), alice.name().clone(), None, 0).revision,
        2,
        "the highest revision of a removed signer blocks"
    );
}

#[test]
fn version_that_the_signer_did_not_know_is_a_conflict_until_one_has_seen_both() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let alice = rule("orders", 1, ALICE, &[]);
    let bob = rule("orders", 2, BOB, &[]);
    let mut store = with(&[&first, &alice, &bob]);
    let conflicts = |store: &Store| store.conflicts().flat_map(|found| found.conflicts).count();
    assert_eq!(conflicts(&store), 1);
    let draft = store.draft(key(ALICE), alice.name().clone(), Some(b"{}".to_vec()), 0);
    let merged = Document::sign(draft, &domain(), &Key::new(ALICE)).unwrap();
    store.merge(vec![merged], 0);
    assert_eq!((conflicts(&store), in_effect(&store, &alice)), (0, Some(key(ALICE))));
}

#[test]
fn editor_signs_in_own_namespaces_and_operator_only_revocations() {
    let spec = spec(1, OWNER, RECOVERY, &[(ALICE, Role::Editor, "shop"), (BOB, Role::Operator, "")]);
    let name =
        |kind: &str, namespace: &str| DocumentName { kind: kind.into(), namespace: namespace.into(), name: "x".into() };
    for (document, owner, alice, bob) in [
        (name("Rule", "shop"), true, true, false),
        (name("Rule", "bank"), true, false, false),
        (name("Rule", ""), true, false, false),
        (name(REVOCATION_KIND, ""), true, false, true),
        (MeshDocument::name(), true, false, false),
    ] {
        let may = [OWNER, ALICE, BOB].map(|signer| spec.may_sign(key(signer), &document));
        assert_eq!(may, [owner, alice, bob], "{document}");
    }
}

#[test]
fn stolen_owners_key_loses_to_the_recovery_key() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &[]), 1, OWNER);
    let mut away = with(&[&first]);
    // The thief's version: of the same term, and of a term that his own recovery key began.
    let stolen = mesh(&spec(1, OWNER, RECOVERY, &[(BOB, Role::Operator, "")]), u64::MAX, OWNER);
    let other_recovery = mesh(&spec(1, OWNER, BOB, &[]), 1, OWNER);
    let recovered = mesh_after(&[&first], &spec(2, ALICE, 9, &[]), 1, RECOVERY);
    let forged_term = mesh(&spec(2, BOB, BOB, &[]), 1, BOB);
    let merged = away.merge(vec![stolen.clone(), other_recovery, forged_term, recovered.clone(), first.clone()], 0);
    assert_eq!(merged.refused.len(), 2, "{:?}", merged.refused);
    assert_eq!(away.mesh().unwrap().spec.owner, key(ALICE));
    assert_eq!(away.fingerprint(), Some(recovered.hash()));
    assert!(!away.merge(vec![stolen], 0).changed);
    // A new host has only the fingerprint, and finds the way from there.
    let mut joined = Store::new(domain(), Vec::new(), Some(recovered.hash()));
    assert!(joined.merge(vec![first.clone(), recovered], 0).refused.is_empty());
    assert_eq!(joined.hash(), with(&[&first]).merged_with(&away).hash());
}

impl Store {
    /// Exchanges documents until nothing is missing, as two nodes do.
    fn merged_with(mut self, other: &Self) -> Self {
        let response = other.respond(&self.held([]));
        let verified = response.documents.into_iter().map(|signed| Document::verify(signed, &domain()).unwrap());
        self.merge(verified.collect(), 0);
        self
    }
}

#[test]
fn first_version_needs_the_owner_or_the_fingerprint() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &[]), 1, OWNER);
    let foreign = mesh(&spec(1, BOB, RECOVERY, &[]), 1, BOB);
    for (mut store, accepted) in [
        (store(), &first),
        (Store::new(domain(), Vec::new(), Some(foreign.hash())), &foreign),
        (Store::new(domain(), vec![key(OWNER)], Some(foreign.hash())), &foreign),
    ] {
        store.merge(vec![first.clone(), foreign.clone()], 0);
        assert_eq!(store.fingerprint(), Some(accepted.hash()));
    }
}

#[test]
fn signer_over_the_limit_keeps_the_first_names_and_can_always_delete() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let names = 0..=MAX_NAMES;
    let mut store = with(&[&first]);
    store.merge(names.map(|name| rule(&format!("{name:04}"), 1, ALICE, &[])).collect(), 0);
    let last = rule(&format!("{MAX_NAMES:04}"), 1, ALICE, &[]);
    assert_eq!(store.documents().count(), 1 + MAX_NAMES);
    assert_eq!(store.effective(last.name()), None);
    let bob = rule("zzz", 1, BOB, &[]);
    let deleted = store.draft(key(ALICE), rule("0000", 1, ALICE, &[]).name().clone(), None, 0);
    let deleted = Document::sign(deleted, &domain(), &Key::new(ALICE)).unwrap();
    store.merge(vec![bob.clone(), deleted, last.clone()], 0);
    assert!(store.effective(last.name()).is_some() && store.effective(bob.name()).is_some());
}

#[test]
fn expired_revocation_is_dropped_and_not_taken_again() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &[]), 1, OWNER);
    let revocation = Revocation { node: "web-1".into(), reason: String::new(), expires: 100 };
    let draft =
        store().draft(key(OWNER), Revocation::name(key(7).id()), Some(serde_json::to_vec(&revocation).unwrap()), 0);
    let revoked = Document::sign(draft, &domain(), &Key::new(OWNER)).unwrap();
    let mut store = with(&[&first, &revoked]);
    assert!(store.revocations().has_key(key(7).id()) && store.revocations().has_node("web-1"));
    assert!(store.merge(Vec::new(), 100).changed);
    assert!(store.revocations().is_empty());
    assert!(matches!(store.merge(vec![revoked], 101).refused[..], [(_, DocumentError::Expired)]));
}

#[test]
fn revocation_stays_while_the_version_of_any_signer_is_valid() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &[(ALICE, Role::Operator, "")]), 1, OWNER);
    let revoke = |expires, revision, signer| {
        let body = Revocation { node: "web-1".into(), reason: String::new(), expires };
        let body = Some(serde_json::to_vec(&body).unwrap());
        let draft = Draft {
            name: Revocation::name(key(7).id()),
            revision,
            seen: Vec::new(),
            signed_at: 0,
            body,
            fingerprint: None,
            source: None,
        };
        Document::sign(draft, &domain(), &Key::new(signer)).unwrap()
    };
    let mut store = with(&[&first, &revoke(300, 1, OWNER), &revoke(100, 2, ALICE)]);
    assert!(store.merge(Vec::new(), 100).changed);
    assert!(store.revocations().has_key(key(7).id()));
    assert!(store.merge(Vec::new(), 300).changed);
    assert!(store.revocations().is_empty());
}

#[test]
fn editor_revokes_nobody() {
    let mut store = with(&[&mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER)]);
    let revocation = Revocation { node: "web-1".into(), reason: String::new(), expires: 100 };
    for body in [Some(serde_json::to_vec(&revocation).unwrap()), None] {
        let name = DocumentName { namespace: "shop".into(), ..Revocation::name(key(7).id()) };
        let signed = Document::sign(store.draft(key(ALICE), name, body, 0), &domain(), &Key::new(ALICE)).unwrap();
        assert!(matches!(store.merge(vec![signed], 0).refused[..], [(_, DocumentError::Name(_))]));
    }
    assert!(store.revocations().is_empty());
}

#[test]
fn new_term_names_the_terms_before_so_that_nobody_can_forge_them() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &[]), 1, OWNER);
    // The thief of the owner's key used the highest revision.
    let mut old = with(&[&first, &mesh(&spec(1, OWNER, RECOVERY, &[]), u64::MAX, OWNER)]);
    let draft = old.draft_mesh(&spec(2, ALICE, 9, &[]), 0);
    let recovered = Document::sign(draft, &domain(), &Key::new(RECOVERY)).unwrap();
    assert!(old.merge(vec![recovered.clone()], 0).refused.is_empty());
    let forged = mesh(&spec(1, BOB, RECOVERY, &[]), 1, BOB);
    let mut joined = Store::new(domain(), Vec::new(), Some(recovered.hash()));
    let merged = joined.merge(vec![recovered, forged], 0);
    assert!(matches!(merged.refused[..], [(_, DocumentError::History(_))]), "{:?}", merged.refused);
    assert_eq!(joined.merged_with(&old).hash(), old.hash());
}

#[test]
fn document_beyond_the_limit_changes_nothing() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let mut store = with(&[&first]);
    store.merge((0..MAX_NAMES).map(|name| rule(&format!("{name:04}"), 1, ALICE, &[])).collect(), 0);
    assert!(!store.merge(vec![rule("last", 1, ALICE, &[])], 0).changed);
}

#[test]
fn altered_or_foreign_document_is_refused() {
    let good = rule("orders", 1, ALICE, &[]);
    let code = |change: &dyn Fn(&mut starling_proto::mesh::v1::SignedDocument)| {
        let mut signed = good.signed().clone();
        change(&mut signed);
        Document::verify(signed, &domain()).map_or_else(|error| error.code(), |_| "accepted")
    };
    assert_eq!(code(&|_| {}), "accepted");
    assert_eq!(code(&|signed| signed.signatures[0].key = key(BOB).0.to_vec().into()), "forged");
    assert_eq!(code(&|signed| signed.signatures.clear()), "malformed");
    assert_eq!(code(&|signed| signed.document = vec![0xff; 9].into()), "malformed");
    let other = "other.example".parse().unwrap();
    assert_eq!(Document::verify(good.signed().clone(), &other).unwrap_err().code(), "wrong-mesh");
    let large = Draft {
        name: good.name().clone(),
        revision: 1,
        seen: Vec::new(),
        signed_at: 0,
        body: Some(format!(r#"{{"a":"{}"}}"#, "x".repeat(crate::MAX_DOCUMENT)).into_bytes()),
        fingerprint: None,
        source: None,
    };
    assert!(Document::sign(large, &domain(), &Key::new(ALICE)).is_err());
}

/// Signs the next version of a rule, as `starling apply` and `delete` do.
fn next(store: &Store, name: &DocumentName, body: Option<&str>, signer: u8) -> Document {
    let draft = store.draft(key(signer), name.clone(), body.map(|body| body.as_bytes().to_vec()), 0);
    Document::sign(draft, &domain(), &Key::new(signer)).unwrap()
}

#[test]
fn version_that_follows_another_counts_whatever_the_revisions_are() {
    for revision in [1 << 53, (1 << 53) - 1, 1 << 60, u64::MAX] {
        let highest = rule("orders", revision, ALICE, &[]);
        let mut store = with(&[&mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER), &highest]);
        assert_eq!(in_effect(&store, &highest), Some(key(ALICE)));
        for (index, signer) in [OWNER, OWNER, BOB, OWNER, BOB, OWNER].into_iter().enumerate() {
            let document = next(&store, highest.name(), (index != 3).then_some("{}"), signer);
            assert!(store.merge(vec![document.clone()], 0).changed);
            let found = store.effective(highest.name()).unwrap();
            assert_eq!((found.document.hash(), found.conflicts.len()), (document.hash(), 0), "{revision} {index}");
        }
    }
}

#[test]
fn deletion_leaves_a_version_that_its_signer_did_not_know() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let original = rule("orders", 1, OWNER, &[]);
    let store = with(&[&first, &original]);
    let deleted = next(&store, original.name(), None, ALICE);
    let changed = next(&store, original.name(), Some("{}"), BOB);
    let mut store = with(&[&first, &original, &deleted, &changed]);
    assert_eq!(store.effective(original.name()).unwrap().conflicts.len(), 1);
    assert_eq!(in_effect(&store, &original), Some(key(BOB)));
    let settled = next(&store, original.name(), None, ALICE);
    store.merge(vec![settled], 0);
    assert_eq!((store.effective_all().count(), store.conflicts().count()), (0, 0));
}

#[test]
fn document_of_another_mesh_with_the_same_name_is_refused() {
    let (here, there) = ([1, 2].map(|recovery| mesh(&spec(1, OWNER, recovery, &editors()), 1, OWNER))).into();
    let mut here = with(&[&here]);
    let there = with(&[&there]);
    let name = rule("orders", 1, ALICE, &[]).name().clone();
    let merged = here.merge(vec![next(&there, &name, Some("{}"), ALICE)], 0);
    assert!(matches!(merged.refused[..], [(_, DocumentError::WrongMesh(_))]), "{merged:?}");
    assert!(here.merge(vec![next(&here, &name, Some("{}"), ALICE)], 0).changed);
}

/// Signs the next version of the `Mesh` document, as `starling admin` and `starling ca` do.
fn next_mesh(store: &Store, change: impl FnOnce(&mut MeshSpec)) -> Document {
    static NEXT: AtomicU32 = AtomicU32::new(100);
    let before = store.mesh().unwrap().spec.clone();
    let mut spec = before.clone();
    change(&mut spec);
    spec.record_changes(&before, NEXT.fetch_add(1, Ordering::Relaxed));
    Document::sign(store.draft_mesh(&spec, 0), &domain(), &Key::new(OWNER)).unwrap()
}

#[test]
fn changes_of_the_mesh_document_on_both_sides_of_a_partition_all_count() {
    use DefaultAction::{Audit, Deny};
    let administrators = [(ALICE, Role::Editor, "shop"), (BOB, Role::Operator, "")];
    let first = mesh(&spec(1, OWNER, RECOVERY, &administrators), 1, OWNER);
    let mut left = with(&[&first]);
    let mut right = with(&[&first]);
    let grant = |spec: &mut MeshSpec, seed| {
        spec.administrators.push(self::spec(1, OWNER, 2, &[(seed, Role::Editor, "bank")]).administrators.remove(0));
    };
    for change in [&(|spec: &mut MeshSpec| spec.authorization.default = Deny) as &dyn Fn(&mut MeshSpec), &|spec| {
        spec.administrators.retain(|administrator| administrator.key != key(BOB));
    }] {
        left.merge(vec![next_mesh(&left, change)], 0);
    }
    for seed in 10..14 {
        right.merge(vec![next_mesh(&right, |spec| grant(spec, seed))], 0);
    }
    right.merge(vec![next_mesh(&right, |spec| spec.authorization.default = Audit)], 0);
    let mut joined = left.clone().merged_with(&right);
    assert_eq!(joined.hash(), right.merged_with(&left).hash());
    assert_eq!(joined.mesh_conflicts(), 1);
    let check = |store: &Store| {
        let spec = &store.mesh().unwrap().spec;
        assert_eq!(spec.authorization.default, Deny);
        let editors = [ALICE, BOB, 10, 11, 12, 13]
            .map(|seed| spec.administrators.iter().any(|administrator| administrator.key == key(seed)));
        assert_eq!(editors, [true, false, true, true, true, true]);
    };
    check(&joined);
    // A node that was away brings back neither side.
    joined.merge(vec![next_mesh(&joined, |_| {})], 0);
    let settled = joined.hash();
    joined = joined.merged_with(&left).merged_with(&with(&[&first]));
    check(&joined);
    assert_eq!((joined.mesh_conflicts(), joined.hash()), (0, settled));
}

/// The merged result of two concurrent changes of `first`. Further changes follow the left one.
fn combined(
    first: &MeshSpec,
    left_change: impl FnOnce(&mut MeshSpec),
    right_change: impl FnOnce(&mut MeshSpec),
) -> MeshSpec {
    let first = mesh(first, 1, OWNER);
    let mut left = with(&[&first]);
    let mut right = with(&[&first]);
    left.merge(vec![next_mesh(&left, left_change)], 0);
    right.merge(vec![next_mesh(&right, right_change)], 0);
    for seed in 10..13 {
        let grant = |spec: &mut MeshSpec| {
            spec.administrators.extend(self::spec(1, OWNER, 2, &[(seed, Role::Auditor, "")]).administrators);
        };
        left.merge(vec![next_mesh(&left, grant)], 0);
    }
    let joined = left.clone().merged_with(&right);
    assert_eq!(joined.mesh(), right.merged_with(&left).mesh());
    joined.mesh().unwrap().spec.clone()
}

#[test]
fn removed_administrator_does_not_keep_a_right_that_was_given_elsewhere_at_the_same_time() {
    let first = spec(1, OWNER, RECOVERY, &editors());
    let grant = |spec: &mut MeshSpec| {
        spec.administrators.extend(self::spec(1, OWNER, 2, &[(ALICE, Role::Editor, "bank")]).administrators);
    };
    let is_alice = |administrator: &Administrator| administrator.key == key(ALICE);
    let remove = |spec: &mut MeshSpec| {
        spec.administrators.retain(|administrator| !is_alice(administrator));
        spec.changes.push(Change::all_rights(key(ALICE), 7));
    };
    for spec in [combined(&first, grant, remove), combined(&first, remove, grant)] {
        assert!(!spec.administrators.iter().any(is_alice), "{spec:?}");
    }
    let remove_namespace = |spec: &mut MeshSpec| spec.administrators.retain(|administrator| !is_alice(administrator));
    for spec in [combined(&first, grant, remove_namespace), combined(&first, remove_namespace, grant)] {
        let left: Vec<_> = spec
            .administrators
            .iter()
            .filter(|administrator| is_alice(administrator))
            .map(|administrator| &administrator.namespaces[0])
            .collect();
        assert_eq!(left, ["bank"]);
    }
}

#[test]
fn change_of_traceparent_survives_a_concurrent_change() {
    let first = MeshSpec { traceparent: Some("private".to_owned()), ..spec(1, OWNER, RECOVERY, &[]) };
    let set = |mode: &'static str| move |spec: &mut MeshSpec| spec.traceparent = Some(mode.to_owned());
    let deny = |spec: &mut MeshSpec| spec.authorization.default = DefaultAction::Deny;

    assert_eq!(combined(&first, set("start"), deny).traceparent.unwrap(), "start");
    assert_eq!(combined(&first, deny, set("start")).traceparent.unwrap(), "start");
    assert_eq!(combined(&first, set("start"), set("off")).traceparent.unwrap(), "off");
    assert_eq!(combined(&first, set("off"), set("start")).traceparent.unwrap(), "off");
}

#[test]
fn change_of_all_ports_survives_a_concurrent_change() {
    for all_ports in [false, true] {
        let first = MeshSpec { all_ports: !all_ports, ..spec(1, OWNER, RECOVERY, &[]) };
        let switch = |spec: &mut MeshSpec| spec.all_ports = all_ports;
        let deny = |spec: &mut MeshSpec| spec.authorization.default = DefaultAction::Deny;

        assert_eq!(combined(&first, switch, deny).all_ports, all_ports);
        assert_eq!(combined(&first, deny, switch).all_ports, all_ports);
    }
}

#[test]
fn default_and_enrollers_are_those_of_the_side_that_changed_them() {
    let enroller = |services: &str| Authority {
        name: "a".to_owned(),
        certificate: vec![1],
        enroller: Some(crate::Enroller {
            gossip_key: key(ALICE),
            services: vec![services.parse().unwrap()],
            max_lifetime_seconds: 1,
        }),
        removed: None,
        other: Map::new(),
    };
    let mut first = spec(1, OWNER, RECOVERY, &[]);
    (first.authorization.default, first.authorities) = (DefaultAction::Deny, vec![enroller("shop/*")]);
    let open = |spec: &mut MeshSpec| spec.authorization.default = DefaultAction::Allow;
    let widen = |spec: &mut MeshSpec| spec.authorities = vec![enroller("*/*")];
    for spec in [combined(&first, open, widen), combined(&first, widen, open)] {
        assert_eq!((spec.authorization.default, &spec.authorities[..]), (DefaultAction::Allow, &[enroller("*/*")][..]));
    }
}

#[test]
fn of_two_recoveries_in_a_partition_the_later_one_counts_on_all_nodes() {
    const MONTH: u64 = 30 * 86_400;
    let first = mesh(&spec(1, OWNER, RECOVERY, &[]), 1, OWNER);
    let recover = |owner, signed_at| {
        let body = Some(serde_json::to_vec(&spec(2, owner, 9, &[])).unwrap());
        let draft = Draft { signed_at, body, ..with(&[&first]).draft_mesh(&spec(2, owner, 9, &[]), 0) };
        Document::sign(draft, &domain(), &Key::new(RECOVERY)).unwrap()
    };
    let earlier = recover(ALICE, 100);
    let later = recover(BOB, 200);
    let changed = mesh_after(&[&earlier], &spec(2, ALICE, 9, &[]), 2, ALICE);
    let left = with(&[&first, &earlier, &changed]);
    let right = with(&[&first, &later]);
    for store in [left.clone().merged_with(&right), right.clone().merged_with(&left)] {
        assert_eq!(store.mesh().unwrap().spec.owner, key(BOB));
        assert_eq!(store.hash(), right.hash());
    }
    // Whoever finds the used recovery key later gains nothing.
    let mut old = right.clone();
    let forged = recover(STRANGER, 300);
    let merged = old.merge(vec![forged], 200 + MONTH + 1);
    assert!(matches!(merged.refused[..], [(_, DocumentError::History(_))]), "{merged:?}");
}

#[test]
fn version_that_is_signed_again_gives_way_to_a_change_at_the_same_time() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    for name in ["a", "b", "c", "d", "e", "f"] {
        let before = with(&[&first, &rule(name, 1, BOB, &[])]);
        let name = rule(name, 1, BOB, &[]).name().clone();
        let mut left = before.clone();
        let mut right = before;
        let mut after = left.mesh().unwrap().spec.clone();
        after.administrators.retain(|administrator| administrator.key != key(BOB));
        left.merge(left.sign_again(&after, &Key::new(OWNER), |_| true).unwrap(), 0);
        left.merge(vec![next_mesh(&left, |spec| *spec = after)], 0);
        let changed = next(&right, &name, Some("{}"), ALICE);
        right.merge(vec![changed.clone()], 0);
        assert_eq!(in_effect(&left.merged_with(&right), &changed), Some(key(ALICE)));
    }
}

#[test]
fn documents_signed_again_outlive_their_signer() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let kept = rule("kept", 1, ALICE, &[]);
    let legacy = rule("legacy", 1, OWNER, &[]);
    let mut store = with(&[&first, &kept, &legacy]);
    store.merge(vec![next(&store, legacy.name(), None, ALICE)], 0);
    let mut after = store.mesh().unwrap().spec.clone();
    after.administrators.retain(|administrator| administrator.key != key(ALICE));
    assert_eq!(store.effective_after(legacy.name(), &after).unwrap().hash(), legacy.hash());
    let again = store.sign_again(&after, &Key::new(OWNER), |_| true).unwrap();
    assert_eq!(again.len(), 2);
    store.merge(again, 0);
    let without = next_mesh(&store, |spec| *spec = after);
    store.merge(vec![without], 0);
    assert_eq!(in_effect(&store, &kept), Some(key(OWNER)));
    assert_eq!(store.effective(legacy.name()).unwrap().document.body(), None, "the deleted document is back");
}

#[test]
fn version_that_its_own_signer_replaced_without_knowing_it_is_lost() {
    let first = mesh(&spec(1, OWNER, RECOVERY, &editors()), 1, OWNER);
    let mut sides = [with(&[&first]), with(&[&first])];
    let apply = |store: &mut Store, text: &str| {
        let name = rule("orders", 1, ALICE, &[]).name().clone();
        let draft = store.draft(key(ALICE), name, Some(json!({ "by": text }).to_string().into()), 0);
        let signed = Document::sign(draft, &domain(), &Key::new(ALICE)).unwrap();
        assert!(store.merge(vec![signed.clone()], 0).lost.is_empty());
        signed
    };
    let common = apply(&mut sides[0], "both");
    sides[1].merge(vec![common], 0);
    let left = apply(&mut sides[0], "left");
    // However many versions follow on the other side.
    for number in 0..8 {
        let right = apply(&mut sides[1], &format!("right {number}"));
        let mut reached = sides[0].clone();
        let merged = reached.merge(vec![right.clone()], 0);
        let lost: Vec<_> = merged.lost.iter().map(Document::hash).collect();
        assert_eq!(lost, if merged.changed { vec![left.hash()] } else { Vec::new() }, "{number}");
        // A host that missed some versions has lost none.
        let mut late = with(&[&first, &rule("orders", 1, BOB, &[])]);
        late.merge(sides[1].clone().documents().cloned().collect(), 0);
        let latest = apply(&mut sides[1], &format!("later {number}"));
        assert!(late.merge(vec![latest], 0).lost.is_empty());
    }
}
