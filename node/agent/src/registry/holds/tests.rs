//! Small meshes whose nodes exchange records and responses, without I/O.

use starling_host::state_file::Stored;
use starling_proto::mesh::v1;
use starling_proto::testing::endpoint;
use starling_proto::{CONTAINER_LABEL, HELD_LABEL, Protocol, VOLUMES_LABEL};

use super::*;
use crate::registry::migrate;

/// The enroller, which runs no instance.
const ENROLLER: u8 = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A container with a named volume.
    Volume,
    /// A container without storage.
    Cache,
    /// A container with a named volume and the label `replicated`.
    Replica,
    Registered,
    /// A registered program with `replicated`.
    Stateless,
    /// A container with a volume that has only an HTTP port.
    Wiki,
    /// A registered program that has only an HTTP port.
    Web,
    /// A container with a volume and a `detect` port.
    Site,
}

use Kind::{Cache, Registered, Replica, Site, Stateless, Volume, Web, Wiki};

impl Kind {
    const fn is_container(self) -> bool {
        !matches!(self, Registered | Stateless | Web)
    }

    const fn has_storage(self) -> bool {
        !matches!(self, Cache | Web)
    }

    const fn protocol(self) -> Protocol {
        match self {
            Wiki | Web => Protocol::Http,
            Site => Protocol::Detect,
            _ => Protocol::Tcp,
        }
    }
}

struct Node {
    /// `None` while the node runs 0.4.0 or earlier. The other nodes refuse it, so they do not see it.
    holds: Option<Holds>,
    instance: Option<Kind>,
    predates_agent: bool,
    is_held: bool,
    is_up: bool,
    /// Nodes see each other if they are on the same side.
    side: u8,
    /// The number of its key. A node with another one than its name's is an ephemeral host that has replaced an earlier one.
    key: u8,
    declared: Declarations,
}

/// Nodes `n1`, `n2` and so on, which may each run one instance of `db`.
struct Mesh {
    nodes: BTreeMap<u8, Node>,
    now_ms: u64,
    revision: u64,
}

fn db() -> ServiceName {
    "db".parse().unwrap()
}

fn data(n: u8, kind: Kind) -> DataSet {
    DataSet::of(&format!("n{n}"), None, |key| (key == CONTAINER_LABEL && kind.is_container()).then_some("db-1"))
}

impl Mesh {
    fn new() -> Self {
        let mut mesh = Self { nodes: BTreeMap::new(), now_ms: 1_000, revision: 0 };
        for n in [1, 2, 3, ENROLLER] {
            mesh.add_node(n);
        }
        mesh
    }

    fn before_upgrade() -> Self {
        let mut mesh = Self::new();
        mesh.nodes.values_mut().for_each(|node| node.holds = None);
        mesh
    }

    fn add_node(&mut self, n: u8) {
        let holds = Some(migrate::holds(Stored::Missing, false));
        let declared = Declarations::new();
        let node = Node {
            holds,
            instance: None,
            predates_agent: false,
            is_held: false,
            is_up: true,
            side: 0,
            key: n,
            declared,
        };
        self.nodes.insert(n, node);
    }

    fn node(&mut self, n: u8) -> &mut Node {
        self.nodes.get_mut(&n).unwrap()
    }

    fn start(&mut self, n: u8, kind: Kind) {
        self.node(n).instance = Some(kind);
        self.node(n).predates_agent = false;
        self.review(n, true);
        self.settle();
    }

    fn stop(&mut self, n: u8) {
        self.node(n).instance = None;
        self.review(n, true);
        self.settle();
    }

    fn power_off(&mut self, n: u8) {
        self.node(n).is_up = false;
        self.settle();
    }

    /// Starts the agent from its file. Returns whether its instance was held at any time.
    fn boot(&mut self, n: u8) -> bool {
        let file = serde_json::to_string(&self.node(n).holds.as_ref().unwrap().stored).unwrap();
        self.boot_from(n, &file)
    }

    /// Like [`Self::boot`], with the file of any release.
    fn boot_from(&mut self, n: u8, file: &str) -> bool {
        let node = self.node(n);
        node.holds = Some(migrate::holds(Stored::Found(serde_json::from_str(file).unwrap()), true));
        node.is_up = true;
        node.predates_agent = true;
        self.review(n, false);

        self.node(n).is_held | self.settle().contains(&n)
    }

    /// Reaches the nodes that are up and not cut off.
    fn declare(&mut self, home: Option<&Home>) {
        self.revision += 1;
        for node in self.nodes.values_mut().filter(|node| node.is_up && node.side == 0) {
            node.declared = home.map(|home| (db(), (home.clone(), self.revision))).into_iter().collect();
        }
        self.settle();
    }

    /// Returns the nodes that have held their instance meanwhile.
    fn settle(&mut self) -> BTreeSet<u8> {
        let mut held = BTreeSet::new();
        for n in self.nodes.keys().copied().collect::<Vec<_>>().repeat(5) {
            if let Some(question) = self.review(n, true) {
                self.ask(n, &question);
            }
            if self.node(n).is_held {
                held.insert(n);
            }
        }
        held
    }

    fn peers_of(&self, n: u8) -> impl Iterator<Item = (u8, &Node)> {
        let side = self.nodes[&n].side;
        let peers = self.nodes.iter().filter(move |(other, node)| **other != n && node.is_up && node.side == side);
        peers.filter(|(_, node)| node.holds.is_some()).map(|(other, node)| (*other, node))
    }

    fn ask(&mut self, n: u8, question: &Question) {
        let is_asked = |(other, node): &(u8, &Node)| match question {
            Question::Home | Question::Members => *other == ENROLLER || node.instance.is_some(),
            Question::Removal(name) => *name == format!("n{other}"),
        };
        let asked = self.peers_of(n).filter(is_asked);
        let responses =
            asked.filter_map(|(_, node)| node.holds.as_ref()?.stored.services.get(&db()).cloned()).collect();

        self.node(n).holds.as_mut().unwrap().on_responses(&db(), responses);
    }

    fn review(&mut self, n: u8, has_catalog: bool) -> Option<Question> {
        self.now_ms += 1;
        let instances: Vec<_> = self.peers_of(n).filter_map(|(other, node)| node.endpoint(other)).collect();
        let up_nodes: Vec<_> = self.peers_of(n).map(|(other, _)| format!("n{other}")).collect();

        let node = self.nodes.get_mut(&n).filter(|node| node.is_up)?;
        let situation = Situation {
            node: &format!("n{n}"),
            this: endpoint("db", node.key).key.node,
            is_ephemeral: node.key != n,
            services: &[(db(), instances.into())].into(),
            restarting: &|_| Vec::new(),
            may_return: &|_| false,
            declared: &node.declared,
            up_nodes: &up_nodes.iter().map(String::as_str).collect(),
            has_catalog,
            is_enroller: n == ENROLLER,
            now_ms: self.now_ms,
        };
        let candidate = node.instance.map(|kind| Candidate {
            name: db().into(),
            data: data(n, kind),
            has_storage: kind.has_storage(),
            is_exempt: matches!(kind, Replica | Stateless),
            predates_agent: node.predates_agent,
            protocol: kind.protocol(),
            may_be_database: kind.protocol().may_be_opaque(),
            has_connections: kind.protocol() == Protocol::Tcp,
        });

        let mut review = node.holds.as_mut()?.review(candidate.as_slice(), &situation);
        node.is_held = !review.held.is_empty();
        review.questions.remove(&db())
    }

    /// The nodes whose instances get connections.
    fn serving(&self) -> Vec<u8> {
        let serves = |node: &Node| node.is_up && node.instance.is_some() && !node.is_held;
        self.nodes.iter().filter(|(_, node)| serves(node)).map(|(n, _)| *n).collect()
    }
}

impl Node {
    fn endpoint(&self, n: u8) -> Option<Endpoint> {
        let kind = self.instance?;
        let labels =
            [(CONTAINER_LABEL, kind.is_container()), (VOLUMES_LABEL, kind == Volume), (HELD_LABEL, self.is_held)];
        let home = self.holds.as_ref()?.stored.services.get(&db()).map_or_default(|home| home.record(&data(n, kind)));

        Some(Endpoint {
            protocol: kind.protocol(),
            labels: labels.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| (key, "true")).collect(),
            home: v1::HomeRecord { has_storage: kind.has_storage(), ..home },
            ..endpoint("db", n)
        })
    }
}

fn mesh_with(instances: &[(u8, Kind)]) -> Mesh {
    let mut mesh = Mesh::new();
    for (n, kind) in instances {
        mesh.start(*n, *kind);
    }
    mesh
}

/// A file of 0.4.0 in which `db` has one member and no hold.
fn file_of_0_4(data: &str, node: &str) -> String {
    let member = serde_json::json!({"node": node, "absent_hours": 0});
    serde_json::json!({"services": {"db": {"established": {data: member}}}}).to_string()
}

fn on(host: &str) -> Home {
    Home::Places([host.parse().unwrap()].into())
}

#[test]
fn first_instance_with_storage_keeps_the_calls() {
    for (first, second, serving) in [
        (Volume, Volume, vec![1]),
        (Volume, Cache, vec![1]),
        (Cache, Volume, vec![1]),
        (Registered, Volume, vec![1]),
        (Registered, Cache, vec![1]),
        (Replica, Volume, vec![1]),
        (Cache, Cache, vec![1, 2]),
        (Volume, Replica, vec![1, 2]),
        (Volume, Registered, vec![1]),
        (Cache, Registered, vec![1]),
        (Registered, Registered, vec![1]),
        (Stateless, Registered, vec![1]),
        (Registered, Stateless, vec![1, 2]),
        (Wiki, Wiki, vec![1]),
        (Wiki, Web, vec![1]),
        (Web, Wiki, vec![1]),
        (Web, Web, vec![1, 2]),
        (Registered, Web, vec![1, 2]),
    ] {
        assert_eq!(mesh_with(&[(1, first), (2, second)]).serving(), serving, "{first:?}, {second:?}");
    }
}

#[test]
fn newcomer_is_held_from_its_first_moment() {
    for kind in [Volume, Cache] {
        let mut mesh = mesh_with(&[(1, Volume)]);
        mesh.stop(1);

        mesh.node(2).instance = Some(kind);
        mesh.review(2, true);
        assert!(mesh.node(2).is_held, "{kind:?}");
    }
}

#[test]
fn instances_that_serve_are_never_held_when_one_with_storage_founds_their_home() {
    let mut mesh = mesh_with(&[(1, Cache), (2, Cache)]);

    mesh.node(3).instance = Some(Volume);
    assert_eq!(mesh.settle(), [3].into());

    assert!(!mesh.boot(1));
    assert_eq!(mesh.serving(), [1, 2]);
}

#[test]
fn cache_moves_freely_and_leaves_no_state() {
    let mut mesh = mesh_with(&[(1, Cache)]);
    mesh.stop(1);
    mesh.start(2, Cache);

    assert_eq!(mesh.serving(), [2]);
    assert!(mesh.nodes.values().all(|node| node.holds.as_ref().unwrap().stored.services.is_empty()));
}

#[test]
fn home_outlasts_a_power_cut_in_any_order_of_booting() {
    for order in [[1, 2, ENROLLER], [2, 1, ENROLLER], [ENROLLER, 2, 1]] {
        let mut mesh = mesh_with(&[(1, Volume), (2, Volume)]);
        mesh.nodes.values_mut().for_each(|node| node.is_up = false);

        for n in order {
            assert_eq!(mesh.boot(n), n == 2, "{order:?}");
            assert!(!mesh.serving().contains(&2), "{order:?}");
        }
        assert_eq!(mesh.serving(), [1]);
    }
}

#[test]
fn new_node_learns_of_a_stopped_home_from_the_enroller() {
    for kind in [Volume, Cache] {
        let mut mesh = mesh_with(&[(1, Volume)]);
        mesh.power_off(1);

        mesh.add_node(4);
        mesh.node(4).instance = Some(kind);
        mesh.review(4, true);
        assert!(mesh.serving().is_empty(), "{kind:?} while its node asks");

        mesh.settle();
        assert!(mesh.serving().is_empty(), "{kind:?}");
    }
}

#[test]
fn home_that_was_founded_in_a_partition_loses_to_the_earlier_one() {
    for kind in [Volume, Cache] {
        let mut mesh = mesh_with(&[(2, Volume)]);
        mesh.add_node(1);
        mesh.node(1).side = 1;
        mesh.start(1, kind);
        assert_eq!(mesh.serving(), [1, 2]);

        mesh.node(1).side = 0;
        assert_eq!(mesh.settle(), [1].into(), "{kind:?}");
        assert_eq!(mesh.serving(), [2]);
    }
}

#[test]
fn replica_stays_in_the_home_without_its_label() {
    let mut mesh = mesh_with(&[(1, Volume), (2, Replica)]);
    mesh.stop(2);
    mesh.start(2, Volume);

    assert_eq!(mesh.serving(), [1, 2]);
}

#[test]
fn labelled_restore_replaces_a_home_that_is_down() {
    for is_restore_running in [true, false] {
        let mut mesh = mesh_with(&[(1, Volume)]);
        mesh.power_off(1);
        mesh.start(2, Replica);
        if !is_restore_running {
            mesh.power_off(2);
        }

        mesh.boot(1);
        assert!(mesh.node(1).is_held, "{is_restore_running}");
    }
}

#[test]
fn deregistration_releases_a_cache_but_no_instance_with_storage() {
    for (kind, serving) in [(Cache, vec![2]), (Volume, vec![])] {
        let mut mesh = mesh_with(&[(1, Registered), (2, kind)]);
        mesh.stop(1);
        assert_eq!(mesh.serving(), serving, "{kind:?}");

        mesh.stop(2);
        mesh.start(2, kind);
        assert_eq!(mesh.serving(), serving, "{kind:?} after its restart");
    }
}

#[test]
fn deregistered_service_gets_a_new_home_even_after_its_host_is_gone() {
    let mut mesh = mesh_with(&[(1, Registered)]);
    mesh.stop(1);
    mesh.power_off(1);

    mesh.start(2, Volume);
    mesh.start(3, Volume);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn home_stays_while_a_registered_instance_is_down_or_another_one_runs() {
    let mut mesh = mesh_with(&[(1, Registered), (3, Cache)]);
    mesh.power_off(1);
    assert!(mesh.serving().is_empty());

    mesh.boot(1);
    mesh.start(2, Stateless);
    mesh.stop(1);
    assert_eq!(mesh.serving(), [2]);

    mesh.stop(2);
    assert_eq!(mesh.serving(), [3]);
}

#[test]
fn deregistration_before_an_upgrade_ends_the_home_too() {
    let mut mesh = Mesh::new();
    mesh.node(1).holds = None;
    mesh.boot_from(ENROLLER, &file_of_0_4("hosts", "n1"));
    mesh.start(2, Cache);
    assert!(mesh.serving().is_empty());

    mesh.boot_from(1, "{}");
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn deleted_declaration_revives_no_old_copy() {
    let mut mesh = mesh_with(&[(1, Volume), (2, Volume)]);
    mesh.power_off(1);
    mesh.declare(Some(&on("n2")));
    assert_eq!(mesh.serving(), [2]);

    mesh.declare(None);
    mesh.boot(1);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn deleted_declaration_holds_a_registered_copy_but_no_http_program() {
    for (kind, serving) in [(Registered, vec![2]), (Web, vec![1, 2])] {
        let mut mesh = mesh_with(&[(1, kind), (2, kind)]);
        mesh.declare(Some(&on("n2")));

        mesh.declare(None);
        assert_eq!(mesh.serving(), serving, "{kind:?}");
    }
}

#[test]
fn deleted_anywhere_forgets_a_home_without_instances() {
    let mut mesh = mesh_with(&[(1, Volume)]);
    mesh.stop(1);
    mesh.declare(Some(&Home::Anywhere));
    mesh.declare(None);

    mesh.start(2, Volume);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn ephemeral_host_does_not_inherit_the_home_of_its_name() {
    for (kind, serving) in [(Volume, vec![]), (Registered, vec![]), (Replica, vec![1])] {
        let mut mesh = mesh_with(&[(1, kind)]);
        mesh.add_node(1);
        mesh.node(1).key = 7;

        mesh.start(1, kind);
        assert_eq!(mesh.serving(), serving, "{kind:?}");
    }
}

/// A file of 0.5.0 in which `db` has a home with one member on `n1`.
fn file_of_0_5(data: &str, held: &[&str], has_connections: bool) -> String {
    let member = serde_json::json!({"node": "n1", "has_storage": true, "knows_homes": true});
    let home = serde_json::json!({
        "established": {data: member}, "held": held, "epoch": {"generation": 0, "since_ms": 500}, "knows_members": true,
        "has_connections": has_connections,
    });
    serde_json::json!({"knows_homes": true, "services": {"db": home}}).to_string()
}

#[test]
fn upgrade_from_0_5_keeps_what_has_served_and_what_was_held() {
    let no_home = r#"{"knows_homes": true}"#.to_owned();
    let held = ["containers/n2"];

    for (first, second, file, serving) in [
        (Registered, Registered, file_of_0_5("hosts", &[], true), vec![1, 2]),
        (Wiki, Wiki, no_home.clone(), vec![1, 2]),
        (Volume, Volume, no_home, vec![1, 2]),
        (Site, Site, file_of_0_5("containers/n1", &held, false), vec![1, 2]),
        (Site, Site, file_of_0_5("containers/n1", &held, true), vec![1]),
        (Volume, Volume, file_of_0_5("containers/n1", &held, false), vec![1]),
        (Registered, Volume, file_of_0_5("hosts", &held, true), vec![1]),
    ] {
        for order in [[1, 2, ENROLLER], [ENROLLER, 2, 1]] {
            let mut mesh = Mesh::before_upgrade();
            mesh.node(1).instance = Some(first);
            mesh.node(2).instance = Some(second);

            for n in order {
                assert_eq!(mesh.boot_from(n, &file), n == 2 && !serving.contains(&2), "{n}: {second:?} {file}");
            }
            mesh.add_node(4);
            mesh.start(4, second);
            mesh.boot(2);
            assert_eq!(mesh.serving(), serving, "{second:?} {file}");
        }
    }
}

#[test]
fn upgraded_program_that_has_missed_a_move_is_held() {
    let mut mesh = mesh_with(&[(2, Registered)]);
    mesh.node(1).is_up = false;
    mesh.declare(Some(&on("n2")));
    mesh.declare(None);

    mesh.node(1).instance = Some(Registered);
    mesh.boot_from(1, &file_of_0_5("hosts", &[], true));
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn old_copy_is_held_as_soon_as_its_node_sees_the_new_home() {
    let mut mesh = mesh_with(&[(1, Volume)]);
    mesh.node(1).side = 1;
    mesh.start(2, Replica);

    mesh.node(1).side = 0;
    mesh.review(1, true);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn node_with_an_outdated_declaration_does_not_join_the_later_home() {
    let mut mesh = mesh_with(&[(1, Volume), (2, Volume)]);
    mesh.declare(Some(&on("n1")));
    mesh.node(1).side = 1;
    mesh.declare(Some(&on("n2")));
    mesh.declare(None);

    // The catalog arrives before the documents.
    mesh.node(1).side = 0;
    mesh.settle();
    mesh.declare(None);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn serving_instance_is_not_held_until_its_node_knows_all_members() {
    let mut mesh = mesh_with(&[(1, Cache)]);
    mesh.node(2).instance = Some(Volume);
    mesh.review(2, true);
    mesh.ask(2, &Question::Home);
    mesh.review(2, true);

    assert_eq!(mesh.review(1, true), Some(Question::Home));
    mesh.node(1).holds.as_mut().unwrap().on_responses(&db(), Vec::new());
    assert_eq!(mesh.review(1, true), Some(Question::Members));
    assert_eq!(mesh.settle(), [2].into());
}

#[test]
fn questions_about_a_removal_end_when_the_home_stays() {
    let mut mesh = mesh_with(&[(1, Registered), (2, Volume)]);
    mesh.stop(1);

    assert_eq!([2, ENROLLER].map(|n| mesh.review(n, true)), [None, None]);
}

#[test]
fn declaration_holds_exempt_instances_and_has_a_way_back() {
    let mut mesh = mesh_with(&[(1, Registered), (2, Replica), (3, Volume)]);

    for n in [3, 1, 2] {
        mesh.declare(Some(&on(&format!("n{n}"))));
        assert_eq!(mesh.serving(), [n]);
    }
}

#[test]
fn all_instances_keep_serving_when_anywhere_is_deleted() {
    let mut mesh = mesh_with(&[(1, Volume), (2, Volume)]);
    mesh.declare(Some(&Home::Anywhere));

    mesh.nodes.values_mut().for_each(|node| node.declared.clear());
    assert_eq!(mesh.settle(), [].into());

    mesh.start(3, Volume);
    assert_eq!(mesh.serving(), [1, 2]);
}

#[test]
fn upgrade_in_any_order_holds_no_instance_that_serves() {
    for order in [[1, 2, 3, ENROLLER], [ENROLLER, 3, 2, 1], [3, 1, ENROLLER, 2]] {
        let mut mesh = Mesh::before_upgrade();
        for (n, kind) in [(1, Volume), (2, Volume), (3, Cache)] {
            mesh.start(n, kind);
        }

        for n in order {
            assert!(!mesh.boot_from(n, "{}"), "{n} of {order:?}");
            assert_eq!(mesh.serving(), [1, 2, 3], "{n} of {order:?}");
        }
        mesh.add_node(4);
        mesh.start(4, Volume);
        assert_eq!(mesh.serving(), [1, 2, 3]);
    }
}

#[test]
fn upgrade_of_all_hosts_at_once_holds_no_instance_that_has_served() {
    let mut mesh = Mesh::before_upgrade();
    for (n, kind) in [(1, Volume), (2, Volume), (3, Cache)] {
        mesh.start(n, kind);
    }
    mesh.nodes.values_mut().for_each(|node| node.is_up = false);

    for n in [1, 2, 3, ENROLLER] {
        assert!(!mesh.boot_from(n, "{}"), "{n}");
    }
    assert_eq!(mesh.serving(), [1, 2, 3]);
}

#[test]
fn upgrade_releases_no_held_instance() {
    let established = |hosts: &[&str]| -> BTreeMap<_, _> {
        let entry = |host: &&str| (format!("containers/{host}"), serde_json::json!({"node": host, "absent_hours": 0}));
        hosts.iter().map(entry).collect()
    };
    let file = |hosts, held: &[&str]| {
        serde_json::json!({"services": {"db": {"established": established(hosts), "held": held}}}).to_string()
    };

    for kind in [Volume, Cache] {
        let mut mesh = Mesh::before_upgrade();
        mesh.node(2).instance = Some(kind);
        mesh.node(2).is_held = true;

        // The enroller has missed the move from n2 to n1, whose database is stopped now.
        mesh.boot_from(ENROLLER, &file(&["n1", "n2"], &[]));
        mesh.boot_from(2, &file(&["n1"], &["containers/n2"]));
        assert!(mesh.serving().is_empty(), "{kind:?}");

        mesh.boot_from(1, &file(&["n1"], &[]));
        mesh.start(1, Volume);
        assert_eq!(mesh.serving(), [1], "{kind:?}");
    }
}

#[test]
fn stopped_database_in_a_file_of_0_4_keeps_its_home() {
    let mut mesh = Mesh::new();
    mesh.node(1).holds = None;
    mesh.boot_from(ENROLLER, &file_of_0_4("containers/n1", "n1"));

    mesh.start(2, Volume);
    assert!(mesh.serving().is_empty());
}

#[test]
fn cache_in_a_file_of_0_4_gets_no_home() {
    let mut mesh = Mesh::before_upgrade();
    mesh.start(1, Cache);
    for n in [ENROLLER, 2, 1] {
        mesh.boot_from(n, &file_of_0_4("containers/n1", "n1"));
    }

    mesh.stop(1);
    mesh.start(2, Volume);
    assert_eq!(mesh.serving(), [2]);
}

#[test]
fn hold_survives_the_upgrade_of_a_node_whose_file_lists_it_as_a_member() {
    let mut mesh = Mesh::before_upgrade();
    mesh.start(1, Volume);
    for n in [ENROLLER, 1, 2] {
        mesh.boot_from(n, "{}");
    }
    mesh.start(2, Volume);

    mesh.boot_from(3, &file_of_0_4("containers/n2", "n2"));

    assert!(!mesh.node(3).holds.as_ref().unwrap().stored.services[&db()].contains(&data(2, Volume)));
    assert!(mesh.boot(2));
}
