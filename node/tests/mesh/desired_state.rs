//! A directory as the desired state of a source.

use std::fs;

use super::owner::Owner;

const POLICY: &str = "AuthorizationPolicy";
const GIT: &str = "-f git --source git --prune";

/// The source `git` has applied policies for `cart` and `db`, and then lost the file of `db`.
fn without_db() -> Owner {
    let owner = Owner::new();
    owner.write_policy("git", "cart");
    owner.write_policy("git/sub", "db");
    owner.run(&format!("apply {GIT} --dir ca"));

    fs::remove_dir_all(owner.mesh.path("git/sub")).unwrap();
    owner
}

#[test]
fn prune_shows_and_deletes_only_the_documents_of_its_source() {
    let owner = without_db();
    owner.write_policy("manual", "manual");
    owner.write_policy("other", "other");
    owner.run("apply -f manual --dir ca");
    owner.run("apply -f other --source other --dir ca");

    // A revocation is applied from a file once.
    let key = "0123456789abcdef0123456789abcdef";
    let spec = "{node: x, reason: lost, expires: 9999999999}";
    let revocation =
        format!("{{apiVersion: starling/v1, kind: Revocation, metadata: {{name: '{key}'}}, spec: {spec}}}");
    fs::write(owner.mesh.path("revocation.yaml"), revocation).unwrap();
    owner.run("apply -f git -f revocation.yaml --source git --dir ca");

    assert!(owner.run(&format!("diff {GIT} -o json")).contains(r#""change": "deleted""#));
    let outputs = [
        owner.exits_with(1, &format!("diff {GIT} --exit-code")),
        owner.run(&format!("plan {GIT}")),
        owner.run(&format!("apply {GIT} --dir ca")),
    ];
    for output in outputs {
        assert!(
            output.contains("default/db: no longer in the files") && output.contains("db becomes open to all"),
            "{output}"
        );
    }
    assert_eq!(owner.names(POLICY), ["cart", "manual", "other"]);
    assert_eq!(owner.names("Revocation"), [key]);
    assert_eq!(owner.run(&format!("diff {GIT} --exit-code")), "");
}

#[test]
fn document_keeps_its_source_whoever_signs_it() {
    let owner = without_db();
    owner.add_administrator("alice", "editor --namespace default");
    owner.write_policy("copy", "db");
    owner.run("apply -f copy --key alice");
    owner.run("admin remove alice --dir ca");
    owner.run("policy default deny --dir ca");

    assert!(owner.run(&format!("apply {GIT} --dir ca")).contains("db becomes closed"));
    assert_eq!(owner.names(POLICY), ["cart"]);
}

#[test]
fn source_adopts_unchanged_and_tried_documents_but_not_those_of_another() {
    let owner = without_db();
    owner.write_policy("next", "manual");
    owner.run("apply -f next --dir ca");
    assert!(owner.exits_with(1, "diff -f next --source next --exit-code").contains("+ # source: next"));
    owner.run("apply -f next --source next --dir ca");

    owner.write_policy("next", "tried");
    owner.run("apply -f next --source next --for 10m --dir ca");
    owner.run("confirm --force --dir ca");

    let moving = "apply -f git --source next --prune --dir ca";
    assert!(owner.exits_with(5, moving).contains("default/cart belongs to the source git"));
    owner.run(&format!("{moving} --force"));
    assert_eq!(owner.names(POLICY), ["cart", "db"]);
}

#[test]
fn document_moves_only_from_the_named_source_and_is_never_absent() {
    let owner = without_db();
    owner.write_policy("next", "db");
    let next = "-f next --source next --prune";

    for command in ["diff", "plan"] {
        assert!(owner.run(&format!("{command} {next}")).contains("add --move-from git"));
        assert!(!owner.run(&format!("{command} {next} --move-from git")).contains("would refuse"));
    }
    owner.exits_with(5, &format!("apply {next} --move-from other --dir ca"));
    owner.run(&format!("apply {next} --move-from git --dir ca"));

    assert!(!owner.run(&format!("apply {GIT} --dir ca")).contains("pruned"));
    assert_eq!(owner.names(POLICY), ["cart", "db"]);
    assert!(owner.run("get AuthorizationPolicy db -o wide").split_whitespace().rev().take(2).eq(["next", "owner"]));
}

#[test]
fn removed_key_cannot_apply_unchanged_files() {
    let owner = without_db();
    owner.add_administrator("ci", "editor --namespace default");
    owner.run("apply -f git --key ci");
    owner.run("admin remove ci --dir ca");

    assert!(owner.exits_with(5, "apply -f git --key ci").contains("may not sign anything"));
    assert!(owner.exits_with(1, "apply -f git --key ci.pub").contains("only; name the private key"));
}

#[test]
fn nothing_is_pruned_without_a_source_or_a_whole_directory() {
    let owner = without_db();
    owner.exits_with(2, "apply -f git --prune --dir ca");
    owner.run("apply -f git --source git --dir ca");

    fs::write(owner.mesh.path("git/broken.yaml"), "kind: [").unwrap();
    owner.exits_with(1, &format!("apply {GIT} --dir ca"));
    owner.exits_with(1, &format!("diff {GIT}"));
    owner.exits_with(2, &format!("diff {GIT} --exit-code"));

    fs::create_dir(owner.mesh.path("empty")).unwrap();
    owner.exits_with(1, "apply -f empty --source git --prune --force --dir ca");
    assert_eq!(owner.names(POLICY), ["cart", "db"]);
}

#[test]
fn delete_names_the_service_that_it_opens_and_diff_the_members_that_it_cannot_see() {
    let owner = Owner::new();
    let mut other = owner.add_host("other");
    owner.write_policy("git", "db");
    owner.run("apply -f git --dir ca");
    assert!(owner.run("delete -f git --dir ca").contains("the service db becomes open to all callers"));

    other.process.kill9();
    let warns = || owner.run("diff -f git").contains("other may have other documents");
    starling_launcher::wait_until(crate::wait::DEADLINE, "the warning", warns);
}

#[test]
fn output_of_get_all_can_be_applied() {
    let owner = without_db();
    owner.save("all.yaml", "get all -o yaml");
    owner.run("delete -f git --dir ca");

    assert!(owner.run("apply -f all.yaml --dir ca").contains("kind Mesh are skipped"));
    assert_eq!(owner.names(POLICY), ["cart", "db"]);
}
