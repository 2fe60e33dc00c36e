//! Removals of administrators and enrollers that were signed before the mesh changed.

use super::owner::Owner;

const STOLEN: &str = "0123456789abcdef0123456789abcdef";
const OTHER: &str = "fedcba9876543210fedcba9876543210";

/// The file `signed` removes Alice, who has revoked a key since the export.
fn outdated_removal(options: &str) -> Owner {
    let owner = Owner::new();
    owner.add_administrator("alice", "operator");
    owner.export();
    owner.run(&format!("revoke {STOLEN} --key alice"));

    assert!(owner.sign_offline(&format!("admin remove alice{options}")).contains("admit no more hosts"));
    owner
}

#[test]
fn removal_that_would_end_an_unseen_revocation_is_refused_until_it_is_signed_again() {
    let owner = outdated_removal("");

    let refusal = owner.exits_with(5, "apply -f signed");
    assert!(refusal.contains(&format!("the revocation of {STOLEN}")), "{refusal}");
    assert!(refusal.contains("`starling admin remove alice`"), "{refusal}");

    // The directory has the removal, and each change brings it along.
    owner.exits_with(5, "policy default audit --dir ca");
    assert!(owner.exits_with(5, &format!("revoke {OTHER} --dir ca")).contains("the revocation is in effect"));
    assert!(owner.run("admin list").contains("alice"));

    owner.export();
    owner.sign_offline("admin remove alice");
    owner.run("apply -f signed");
    assert!(!owner.run("admin list").contains("alice"));
    assert_eq!(owner.names("Revocation"), [STOLEN, OTHER]);
}

#[test]
fn grant_that_was_not_published_does_not_come_with_a_later_change() {
    let owner = outdated_removal("");
    owner.run("admin key eve");
    owner.exits_with(5, "admin add eve eve.pub --role operator --dir ca");
    owner.exits_with(5, "ca enroller --name rogue --service */* --dir ca --out rogue");
    owner.exits_with(3, "admin add eve eve.pub --role operator --dir ca --admin nowhere");

    owner.run("admin remove alice --dir ca");
    assert!(!owner.run("admin list").contains("eve"));
    assert!(!owner.run("get mesh -o json").contains("rogue"));
}

#[test]
fn thief_cannot_block_the_removal_of_a_stolen_key() {
    let owner = outdated_removal(" --stolen");

    assert!(owner.run("apply -f signed").contains(&format!("this removal ends the revocation of {STOLEN}")));
    assert!(!owner.run("admin list").contains("alice"));
}

#[test]
fn file_that_brings_the_removal_of_a_stolen_key_without_its_revocations_is_refused() {
    let owner = Owner::new();
    owner.add_administrator("alice", "operator");
    owner.run(&format!("revoke {STOLEN} --key alice"));
    owner.export();
    owner.sign_offline("admin remove alice --stolen");
    owner.run("policy default audit --dir ca --admin nowhere --out later");

    let refusal = owner.exits_with(5, "apply -f later");
    assert!(refusal.contains(&format!("has kept: the revocation of {STOLEN}")), "{refusal}");
    assert!(refusal.contains("`starling admin remove alice --stolen`"), "{refusal}");
    assert_eq!(owner.names("Revocation"), [STOLEN]);

    owner.run("apply -f signed");
    owner.run("apply -f later");
    assert!(!owner.run("admin list").contains("alice"));
    assert_eq!(owner.names("Revocation"), [STOLEN]);
}

#[test]
fn removal_does_not_restore_a_policy_that_was_deleted_meanwhile_unless_it_is_forced() {
    let owner = Owner::new();
    owner.add_administrator("bob", "editor --namespace default");
    owner.write_policy("git", "db");
    owner.run("apply -f git --key bob");
    owner.export();
    owner.run("delete -f git --key bob");
    owner.sign_offline("admin remove bob");

    assert!(owner.exits_with(5, "apply -f signed").contains("the deletion of AuthorizationPolicy default/db"));
    assert!(owner.names("AuthorizationPolicy").is_empty());

    owner.run("apply -f signed --force");
    assert_eq!(owner.names("AuthorizationPolicy"), ["db"]);
}

#[test]
fn enroller_is_not_removed_while_a_host_uses_a_certificate_that_the_signer_did_not_see() {
    let owner = Owner::new();
    let web = owner.add_host("web");
    owner.export();
    web.node.json(&["identity", "--renew"]);
    owner.wait_for_certificate("web", &web);
    owner.sign_offline("ca remove seed");

    assert!(owner.exits_with(5, "apply -f signed").contains("did not see: the certificate of web"));

    let output = owner.run("ca remove seed --dir ca");
    assert!(output.contains("web until their certificates end") && !output.contains("warning"), "{output}");
    owner.exits_with(1, "ca remove seed --dir ca");
}

#[test]
fn policies_outlive_a_leaked_key_once_the_next_one_has_applied_them() {
    let owner = Owner::new();
    for name in ["old", "new"] {
        owner.add_administrator(name, "editor --namespace default");
    }
    owner.run("policy default deny --dir ca");
    for service in ["db", "forged"] {
        owner.write_policy("git", service);
    }
    owner.run("apply -f git --key old");

    owner.run("apply -f git/db.yaml --key new");
    let output = owner.run("admin remove old --stolen --dir ca");

    assert!(output.contains("the service forged becomes closed"), "{output}");
    assert_eq!(owner.names("AuthorizationPolicy"), ["db"]);
    assert!(owner.run("apply -f git/db.yaml --key new").contains("unchanged"));
}

#[test]
fn outdated_copy_of_the_ca_directory_gets_a_warning() {
    let owner = Owner::new();
    owner.copy("ca", "backup");
    owner.run("ca rotate --dir ca");
    owner.run("ca remove root --dir ca");

    let issue = |dir| owner.run(&format!("ca issue --dir {dir} --name x --out identity-{dir}"));
    assert!(issue("backup").contains("outdated copy"));
    assert!(!issue("ca").contains("warning"));
}
