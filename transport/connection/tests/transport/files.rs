//! Output of `starling ca`, and errors for invalid files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use starling_identity::{Identity, ca};

use crate::fixture::Mesh;
use crate::hostile;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn issued_identity_loads_and_its_secrets_are_private() {
    let mesh = Mesh::new();
    let issued = ca::issue(&mesh.request("web-1", &["web", "shop/*"])).unwrap();
    let out = mesh.path().join("web-1");
    let identity = Identity::load(&out).unwrap();
    assert_eq!((identity.spiffe(), identity.node_id()), (&issued.spiffe, issued.node_id));
    assert_eq!(identity.trust_domain().as_str(), "demo.example");
    assert!(identity.may_run(&"cart.shop".parse().unwrap()) && !identity.may_run(&"cart".parse().unwrap()));
    let ends_in = identity.not_after().duration_since(SystemTime::now()).unwrap();
    assert!(ends_in <= Duration::from_hours(1) && ends_in > Duration::from_secs(3500));
    assert_eq!(identity.group_keys().iter().map(|(epoch, _)| *epoch).collect::<Vec<_>>(), [1]);
    for secret in ["node.key", "gossip.key", "group.keys"] {
        assert_eq!(mode(&out.join(secret)), 0o600, "{secret}");
    }
    for secret in ["ca.key", "admin.key", "group.keys"] {
        assert_eq!(mode(&mesh.authority().join(secret)), 0o600, "{secret}");
    }
    assert_eq!(mode(&out), 0o700);
    let said = format!("{identity:?}");
    assert!(said.contains("web-1") && !said.contains("seed"), "{said}");
}

#[test]
fn nodes_of_a_mesh_share_only_group_keys() {
    let mesh = Mesh::new();
    let first = mesh.identity("web-1", &[]);
    let second = mesh.identity("web-2", &[]);
    assert_eq!(first.group_keys(), second.group_keys());
    assert_ne!(first.gossip_seed(), second.gossip_seed());
    assert_ne!(first.node_id(), second.node_id());
    assert_ne!(first.group_keys(), Mesh::new().identity("web-1", &[]).group_keys());
}

#[test]
fn concurrent_creation_leaves_one_complete_authority() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca");
    let authority = &ca;
    let made = std::thread::scope(|scope| {
        let make = move |n: usize| ca::init(authority, &format!("mesh-{n}.example").parse().unwrap()).is_ok();
        let threads: Vec<_> = (0..8).map(|n| scope.spawn(move || make(n))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).filter(|made| *made).count()
    });
    assert_eq!(made, 1);
    let out = dir.path().join("web-1");
    let request = ca::IssueRequest {
        dir: ca.clone(),
        name: "web-1".to_owned(),
        services: vec![],
        ttl: Duration::from_hours(1),
        out: out.clone(),
        force: false,
    };
    ca::issue(&request).unwrap();
    Identity::load(&out).expect("key and certificate of the authority belong together");
    let mut files: Vec<_> = fs::read_dir(&ca).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    files.sort();
    assert_eq!(files, ["admin.key", "admin.pub", "ca.crt", "ca.key", "group.keys"]);
}

#[test]
fn existing_files_are_replaced_only_if_forced() {
    let mesh = Mesh::new();
    let error = ca::init(&mesh.authority(), &"other.example".parse().unwrap()).unwrap_err();
    assert!(error.to_string().contains("ca.key exists already"), "{error}");
    let mut request = mesh.request("web-1", &["web"]);
    let first = ca::issue(&request).unwrap();
    let error = ca::issue(&request).unwrap_err();
    assert!(error.to_string().contains("node.crt exists already; --force renews it"), "{error}");
    request.force = true;
    request.services = vec!["api".parse().unwrap()];
    assert_eq!(ca::issue(&request).unwrap().node_id, first.node_id);
    let identity = Identity::load(&request.out).unwrap();
    assert!(identity.may_run(&"api".parse().unwrap()) && !identity.may_run(&"web".parse().unwrap()));
}

#[test]
fn node_issued_over_the_files_of_another_has_its_own_key() {
    let mesh = Mesh::new();
    let mut request = mesh.request("a", &["web"]);
    let first = ca::issue(&request).unwrap();
    (request.force, request.name, request.services) = (true, "b".to_owned(), Vec::new());
    let second = ca::issue(&request).unwrap();
    assert_ne!(second.node_id, first.node_id);
    assert_eq!((second.replaced_node.as_deref(), second.services, second.dropped), (Some("a"), vec![], vec![]));
    assert_eq!(Identity::load(&request.out).unwrap().node_id(), second.node_id);
    let renewed = ca::issue(&request).unwrap();
    assert_eq!((renewed.node_id, renewed.replaced_node), (second.node_id, None));
}

#[test]
fn gossip_key_of_an_unknown_node_is_refused() {
    let mesh = Mesh::new();
    let mut request = mesh.request("a", &["web"]);
    ca::issue(&request).unwrap();
    fs::remove_file(request.out.join("node.crt")).unwrap();
    "b".clone_into(&mut request.name);
    for force in [false, true] {
        request.force = force;
        let error = ca::issue(&request).unwrap_err().to_string();
        assert!(error.contains("a/gossip.key: a key without node.crt"), "{error}");
    }
    fs::remove_file(request.out.join("gossip.key")).unwrap();
    ca::issue(&request).unwrap();
}

#[test]
fn authority_with_the_key_of_another_root_is_refused() {
    let mesh = Mesh::new();
    let other = Mesh::new();
    let [own, foreign] = [&mesh, &other].map(|mesh| fs::read_to_string(mesh.authority().join("ca.crt")).unwrap());
    let request = mesh.request("a", &[]);
    for (roots, words) in [
        (foreign.clone(), "ca.key: this key does not belong to ca.crt"),
        (foreign.clone() + &own, "ca.key: this key belongs to certificate 2 of ca.crt"),
    ] {
        fs::write(mesh.authority().join("ca.crt"), roots).unwrap();
        let error = ca::issue(&request).unwrap_err().to_string();
        assert!(error.contains(words) && !request.out.exists(), "{error}");
    }
    fs::write(mesh.authority().join("ca.crt"), own + &foreign).unwrap();
    ca::issue(&request).unwrap();
    Identity::load(&request.out).unwrap();
}

#[test]
fn invalid_request_is_refused_with_a_reason() {
    let mesh = Mesh::new();
    let said = |change: &dyn Fn(&mut ca::IssueRequest)| {
        let mut request = mesh.request("web-1", &["web"]);
        change(&mut request);
        let error = ca::issue(&request).unwrap_err().to_string();
        assert!(!request.out.join("node.crt").exists());
        error
    };
    for (error, words) in [
        (said(&|request| "a/b".clone_into(&mut request.name)), "'a/b' is not a node name"),
        (said(&|request| request.ttl = Duration::ZERO), "--ttl"),
        (said(&|request| request.services = vec!["web".parse().unwrap(); 300]), "256 services, not 300"),
        (said(&|request| request.dir = mesh.path().join("nowhere")), "nowhere/ca.crt"),
        (said(&|request| request.dir = request.out.clone()), "ca.crt"),
    ] {
        assert!(error.contains(words), "{error}");
    }
}

/// Error after one file of a valid identity was changed.
fn said(file: &str, change: impl FnOnce(&Mesh, &Path)) -> String {
    let mesh = Mesh::new();
    mesh.identity("web-1", &["web"]);
    let dir = mesh.path().join("web-1");
    change(&mesh, &dir.join(file));
    let error = Identity::load(&dir).unwrap_err().to_string();
    assert!(error.contains(&format!("web-1/{file}")), "it must name {file}: {error}");
    error
}

#[test]
fn invalid_file_is_reported_with_its_problem_and_a_hint() {
    let remove = |_: &Mesh, path: &Path| fs::remove_file(path).unwrap();
    let garbage = |_: &Mesh, path: &Path| fs::write(path, "nonsense").unwrap();
    for file in ["node.crt", "node.key", "ca.crt", "gossip.key", "group.keys"] {
        let error = said(file, remove);
        assert!(error.contains("cannot read") && error.contains("starling ca issue"), "{error}");
        let error = said(file, garbage);
        assert!(error.contains("PEM form") || error.contains("line 1"), "{error}");
    }
    let of_another_node = |file: &'static str| {
        said(file, move |mesh, path| {
            mesh.identity("web-2", &[]);
            fs::copy(mesh.path().join("web-2").join(file), path).unwrap();
        })
    };
    let error = of_another_node("node.key");
    assert!(error.contains("does not belong to node.crt") && error.contains("--force"), "{error}");
    let error = said("ca.crt", |_, path| {
        fs::copy(Mesh::of("other.example").authority().join("ca.crt"), path).unwrap();
        fs::write(
            path,
            fs::read_to_string(path).unwrap() + &fs::read_to_string(path.with_file_name("node.crt")).unwrap(),
        )
        .unwrap();
    });
    assert!(error.contains("not a trust domain") || error.contains("roots of two meshes"), "{error}");
}

#[test]
fn certificate_that_peers_would_refuse_is_refused_locally() {
    let expired = said("node.crt", |mesh, path| {
        let mut params = hostile::params("spiffe://demo.example/node/web-1");
        params.not_after = (SystemTime::now() - Duration::from_mins(1)).into();
        let (certificate, key) = hostile::pem(&mesh.authority(), &params);
        fs::write(path, certificate).unwrap();
        fs::write(path.with_file_name("node.key"), key).unwrap();
    });
    assert!(expired.contains("the certificate ended 1 minute ago") && expired.contains("renew"), "{expired}");
    let foreign = said("node.crt", |_, path| {
        fs::copy(Mesh::new().authority().join("ca.crt"), path.with_file_name("ca.crt")).unwrap();
    });
    assert!(foreign.contains("no chain to a root") && foreign.contains("one authority"), "{foreign}");
}

#[test]
fn renewed_certificate_keeps_services_owner_and_mode() {
    let mesh = Mesh::new();
    let mut request = mesh.request("web-1", &["web", "shop/*"]);
    ca::issue(&request).unwrap();
    let key = request.out.join("node.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    // Only root can give files away; the agent's user is any other.
    let owner = if is_root() { 65_534 } else { fs::metadata(&key).unwrap().uid() };
    chown(&key, Some(owner), is_root().then_some(owner)).unwrap();
    (request.force, request.services) = (true, Vec::new());
    let renewed = ca::issue(&request).unwrap();
    assert!(renewed.dropped.is_empty());
    let may_run = |service: &str| Identity::load(&request.out).unwrap().may_run(&service.parse().unwrap());
    assert!(may_run("web") && may_run("cart.shop"));
    assert_eq!((mode(&key), fs::metadata(&key).unwrap().uid()), (0o640, owner));

    request.services = vec!["web".parse().unwrap()];
    let fewer = ca::issue(&request).unwrap();
    assert_eq!(fewer.dropped, ["shop/*".parse().unwrap()]);
    fs::write(request.out.join("node.crt"), "damaged").unwrap();
    request.services.clear();
    assert!(ca::issue(&request).unwrap_err().to_string().contains("--service"));
}

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}

#[test]
fn secret_readable_by_others_is_reported() {
    let mesh = Mesh::new();
    let request = mesh.request("web-1", &[]);
    ca::issue(&request).unwrap();
    assert_eq!(ca::check_permissions(&request.out), []);
    fs::set_permissions(request.out.join("node.key"), fs::Permissions::from_mode(0o644)).unwrap();
    let warnings = ca::check_permissions(&request.out);
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].message.contains("mode 0644") && warnings[0].place.ends_with("/node.key"), "{warnings:?}");
}

#[test]
fn certificate_does_not_outlive_its_root() {
    let mesh = Mesh::new();
    let mut request = mesh.request("web-1", &[]);
    hostile::replace_root(&mesh.authority(), Duration::from_hours(24));
    request.ttl = Duration::from_hours(48);
    let issued = ca::issue(&request).unwrap();
    assert!(issued.ends_with_root && issued.not_after < SystemTime::now() + Duration::from_hours(25));
    hostile::replace_root(&mesh.authority(), Duration::ZERO);
    request.force = true;
    let error = ca::issue(&request).unwrap_err().to_string();
    assert!(error.contains("the root of this mesh ended on"), "{error}");
}

#[test]
fn private_keys_are_pkcs8_version_1() {
    let mesh = Mesh::new();
    let request = mesh.request("web-1", &[]);
    ca::issue(&request).unwrap();
    let authority = mesh.authority();
    let out = request.out;
    for path in [authority.join("ca.key"), authority.join("admin.key"), out.join("node.key"), out.join("gossip.key")] {
        let key = PrivatePkcs8KeyDer::from_pem_file(&path).unwrap();
        // RFC 8410, section 7: SEQUENCE, then the version; the seed's 32 bytes are the last.
        let der = key.secret_pkcs8_der();
        assert_eq!((der.len(), &der[2..5]), (48, &[2, 1, 0][..]), "{}", path.display());
    }
}

#[test]
fn damaged_authority_files_issue_no_certificate() {
    for (file, text) in [("group.keys", "1 abc"), ("admin.pub", ""), ("group.signed", "none")] {
        let mesh = Mesh::new();
        fs::write(mesh.authority().join(file), text).unwrap();
        let request = mesh.request("web-1", &[]);
        let error = ca::issue(&request).unwrap_err().to_string();
        assert!(error.contains(&format!("ca/{file}: ")) && !request.out.exists(), "{error}");
    }
}

mod needs_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn files_created_by_root_belong_to_the_directory_owner() {
        let mesh = Mesh::new();
        let request = mesh.request("web-1", &[]);
        fs::create_dir(&request.out).unwrap();
        chown(&request.out, Some(65_534), None).unwrap();
        ca::issue(&request).unwrap();
        assert_eq!(fs::metadata(request.out.join("node.key")).unwrap().uid(), 65_534);
        assert_eq!(ca::check_permissions(&request.out), []);
    }

    #[test]
    #[ignore = "needs root"]
    fn secret_of_the_agents_user_in_a_directory_of_root_is_not_reported() {
        let mesh = Mesh::new();
        let request = mesh.request("web-1", &[]);
        ca::issue(&request).unwrap();
        chown(request.out.join("node.key"), Some(65_534), None).unwrap();
        assert_eq!(ca::check_permissions(&request.out), []);
        chown(&request.out, Some(65_533), None).unwrap();
        assert!(ca::check_permissions(&request.out).iter().any(|warning| warning.place.ends_with("/node.key")));
    }
}
