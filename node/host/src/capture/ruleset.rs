//! The nftables rules of `starling capture install`: redirects of virtual IPs and of selected traffic, and shut ports.
//!
//! The rules are written as libnftables-json(5), which `--dry-run` prints. Only the optional rules are scripts: the
//! JSON of nft 1.0.6 (Debian 12) has no statement that updates a map.
//!
//! A port is *shut* if the rules reject connections from other hosts, so that these must use the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::{fs, io};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_proto::atomic_file::{self, Draft};

use super::nftables::{self, NftError, check_script, differs, equals, meta, one_of, payload, run, run_script};
use super::redirect::was_dropped;
use super::table::{OPTIONAL, OPTIONAL_IPV6, SELECTED, SHUT, Table, VIRTUAL_IPS};
use super::{CaptureConfig, early_calls, registration, source_port};
use crate::marks::SOCKET_MARK;

/// Chain with the redirects of virtual IPs and DNS.
const VIPS_CHAIN: &str = "vips";
/// Before `NF_IP_PRI_NAT_DST` (-100), the usual priority of redirects, such as those of containers with the same port.
pub(super) const PRIORITY: i32 = -101;
/// Maximum length of a comment in bytes (`NFTNL_UDATA_COMMENT_MAXLEN`).
const MAX_COMMENT: usize = 127;

/// Set of the address families served by a node. Nothing is redirected while it is empty.
pub(super) const ACTIVE: &str = "active";
/// Set of the active address families whose node may not use the reserved port.
pub(super) const UNPRIVILEGED: &str = "unprivileged";
/// Chain that captured connections end in.
const REDIRECTS_CHAIN: &str = "redirects";

/// Chain that packets for this host pass last, which shows the ports in the output of `nft`.
const LAST_SHUT_CHAIN: &str = "input";
/// UDP port for testing whether a port is shut: the rules drop a datagram whose payload is the number of a shut port. Port 2
/// was compressnet.
const QUESTION_PORT: u16 = 2;

/// Rules found in a rule set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstalledRules {
    /// Whether there are redirects in addition to those of virtual IPs.
    pub captures: bool,
    /// Whether a node keeps these redirects active, for IPv4 or IPv6.
    pub active: bool,
    /// Ports blocked for other hosts.
    pub blocked_ports: BTreeSet<u16>,
    /// File with the options of the installation.
    pub remembered: Option<PathBuf>,
}

impl InstalledRules {
    /// Parses the output of `nft -j list ruleset`.
    fn of(ruleset: &Value) -> Self {
        let chain = |table: Table, name| table.find("rule", ruleset).filter(move |rule| rule["chain"] == name);
        let shut = chain(SHUT, LAST_SHUT_CHAIN);
        let has_elements = |set: &Value| set["elem"].as_array().is_some_and(|elements| !elements.is_empty());
        Self {
            captures: SELECTED.find("rule", ruleset).any(is_redirect),
            active: SELECTED.find("set", ruleset).any(|set| set["name"] == ACTIVE && has_elements(set)),
            blocked_ports: shut.flat_map(expressions).flat_map(|expression| tcp_ports(&expression["match"])).collect(),
            remembered: chain(VIRTUAL_IPS, VIPS_CHAIN).find_map(|rule| rule["comment"].as_str().map(PathBuf::from)),
        }
    }
}

starling_proto::labels! {
    /// Rules that an installation skips if the kernel or `nft` refuses them.
    #[derive(Serialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum OptionalRules {
        /// Redirects of other DNS servers and of datagrams. They need nftables 0.9.3 and Linux 5.4.
        Registrations = "registrations",
        /// Redirects of DNS servers with an IPv6 address.
        Ipv6Registrations = "ipv6-registrations",
        /// Conntrack zones of DNS queries, which some kernels lack.
        Zones = "zones",
        /// Conntrack zones of DNS queries over IPv6.
        Ipv6Zones = "ipv6-zones",
        /// The copy of source ports. Some kernels let no container change packets.
        SourcePorts = "source-ports",
        /// The copy of source ports for IPv6.
        Ipv6SourcePorts = "ipv6-source-ports",
        /// The refusal of connections to unavailable names. It needs nftables 0.9.3 and Linux 5.4.
        SynFilter = "syn-filter",
        /// The wait of containers that are not captured yet. It needs the same versions.
        EarlyCalls = "early-calls",
        /// The tc filter for packets that no rule has redirected. It needs the modules `sch_ingress` and `cls_bpf`.
        RangeFilter = "range-filter",
    }
}

/// Installs our tables, replacing each older one atomically. Returns the skipped rules, each with its error.
pub(super) fn load(nft: &Path, config: &CaptureConfig) -> Result<BTreeMap<OptionalRules, String>, NftError> {
    run_for_any_kernel(nft, |rejects_early| commands(config, rejects_early))?;

    let ports = [config.reserved_listen(), config.listen.port()];
    let mut ipv4 = vec![
        (OptionalRules::Registrations, registration::script(config)),
        (OptionalRules::Zones, registration::zones(config)),
        (OptionalRules::SourcePorts, source_port::script(OPTIONAL, "ip daddr 127.0.0.1", ports)),
        (OptionalRules::SynFilter, registration::syn_filter(config)),
    ];
    if !config.range.is_loopback() {
        ipv4.push((OptionalRules::EarlyCalls, early_calls::script(config.range)));
    }
    let mut ipv6 = vec![
        (OptionalRules::Ipv6Registrations, registration::script_of_ipv6(config)),
        (OptionalRules::Ipv6Zones, registration::zones_of_ipv6()),
    ];
    if config.selection.captures() {
        ipv6.push((OptionalRules::Ipv6SourcePorts, source_port::script(OPTIONAL_IPV6, "ip6 daddr ::1", ports)));
    }

    let mut skipped = load_optional(nft, OPTIONAL_IPV6, &ipv6);
    skipped.extend(load_optional(nft, OPTIONAL, &ipv4));
    Ok(skipped)
}

/// Replaces a table with the parts that the kernel accepts, in one transaction. Returns the errors of the others.
fn load_optional(nft: &Path, table: Table, parts: &[(OptionalRules, String)]) -> BTreeMap<OptionalRules, String> {
    let mut skipped = BTreeMap::new();
    let mut script = table.replacement("");

    let complete = parts.iter().fold(script.clone(), |script, (_, part)| script + part + "\n");
    if run_script(nft, &complete).is_ok() {
        return skipped;
    }

    for (rules, part) in parts {
        let extended = format!("{script}{part}\n");
        match check_script(nft, &extended) {
            Ok(()) => script = extended,
            Err(error) => {
                skipped.insert(*rules, error.to_string());
            }
        }
    }

    match run_script(nft, &script) {
        Ok(()) => skipped,
        Err(error) => parts.iter().map(|(rules, _)| (*rules, error.to_string())).collect(),
    }
}

/// Shuts ports, and changes nothing else.
pub(super) fn load_shut(nft: &Path, config: &CaptureConfig) -> Result<(), NftError> {
    run_for_any_kernel(nft, |rejects_early| shut(&config.selection, rejects_early))
}

/// Removes our tables, if present. With `keep_shut`, the table of shut ports stays.
pub(super) fn unload(nft: &Path, keep_shut: bool) -> Result<(), NftError> {
    // If privileges are missing, the following command fails, too.
    let _ipv6 = run(nft, &OPTIONAL_IPV6.removal());

    let mut tables = vec![VIRTUAL_IPS, OPTIONAL, SELECTED];
    if !keep_shut {
        tables.push(SHUT);
    }
    run(nft, &tables.into_iter().flat_map(Table::removal).collect::<Vec<_>>())
}

/// Returns whether the redirect of virtual IPs is installed, and the other installed rules.
pub(super) fn installed(nft: &Path) -> Result<(bool, InstalledRules), NftError> {
    nftables::list(nft).map(|ruleset| (has_redirect(&ruleset), InstalledRules::of(&ruleset)))
}

/// Whether this port is shut. Listing the rules needs privileges; this test does not.
pub fn is_shut(port: u16) -> bool {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
    socket.is_ok_and(|socket| was_dropped(&socket.send_to(&port.to_be_bytes(), (Ipv4Addr::LOCALHOST, QUESTION_PORT))))
}

/// Input for `nft -j -f -`.
pub(super) fn text(config: &CaptureConfig) -> String {
    format!("{:#}", json!({"nftables": commands(config, true)}))
}

/// Runs `commands(true)`, which reject packets before they are redirected. If that fails, runs `commands(false)`, which drop
/// them, for older kernels.
fn run_for_any_kernel(nft: &Path, commands: impl Fn(bool) -> Vec<Value>) -> Result<(), NftError> {
    match run(nft, &commands(true)) {
        Err(error @ NftError::Failed(_)) => run(nft, &commands(false)).map_err(|_| error),
        done => done,
    }
}

fn commands(config: &CaptureConfig, rejects_early: bool) -> Vec<Value> {
    let selected = selected(&config.selection, config.reserved_listen(), config.listen.port());
    [virtual_ips(config), outside_loopback(config, rejects_early), selected, shut(&config.selection, rejects_early)]
        .concat()
}

/// Replaces the redirects of DNS and virtual IPs. The comment of the first one names the file with the options.
fn virtual_ips(config: &CaptureConfig) -> Vec<Value> {
    let address = payload("ip", "daddr");
    let dns = |protocol| {
        let server = equals(&address, config.range.dns_address());
        let port = equals(&port_of(protocol), 53);
        VIRTUAL_IPS.rule(VIPS_CHAIN, &[server, port, redirect(config.reserved_dns())])
    };

    let mut first = dns("udp");
    let file = config.remembered.as_ref().and_then(|file| file.path().to_str());
    if let Some(file) = file.filter(|file| file.len() <= MAX_COMMENT) {
        first["add"]["rule"]["comment"] = file.into();
    }

    let range = equals(&address, prefix(config.range.net().into()));
    let mut commands = VIRTUAL_IPS.removal();
    commands.extend([
        VIRTUAL_IPS.create(),
        VIRTUAL_IPS.base_chain(VIPS_CHAIN, "nat", "output", PRIORITY),
        first,
        dns("tcp"),
        VIRTUAL_IPS.rule(VIPS_CHAIN, &[range, is_tcp(), redirect(config.reserved_listen())]),
    ]);
    commands
}

/// For a range outside `127.0.0.0/8`: redirects the probe, and rejects packets of containers and other machines. These would
/// reach any program or published port of this host.
fn outside_loopback(config: &CaptureConfig, rejects_early: bool) -> Vec<Value> {
    const CHAIN: &str = "uncaptured";

    if config.range.is_loopback() {
        return Vec::new();
    }

    let address = payload("ip", "daddr");
    let probe = equals(&address, config.range.probe_address());
    let uncaptured = [equals(&address, prefix(config.range.net().into())), differs(&meta("iifname"), "lo")];
    let verdict = if rejects_early { json!({"reject": null}) } else { json!({"drop": null}) };
    vec![
        VIRTUAL_IPS.rule(VIPS_CHAIN, &[probe, is_tcp(), redirect(config.reserved_listen())]),
        VIRTUAL_IPS.base_chain(CHAIN, "filter", "prerouting", -150),
        VIRTUAL_IPS.rule(CHAIN, &[&uncaptured[..], &[verdict]].concat()),
    ]
}

/// Replaces the redirects of selected traffic. `configured` is the port of a node that may not use the reserved one.
fn selected(selection: &Selection, reserved: u16, configured: u16) -> Vec<Value> {
    let mut commands = SELECTED.removal();
    if !selection.captures() {
        return commands;
    }

    let set = |name| SELECTED.add("set", json!({"name": name, "type": "nf_proto", "flags": ["timeout"]}));
    commands.extend([
        SELECTED.create(),
        set(ACTIVE),
        set(UNPRIVILEGED),
        SELECTED.add("chain", json!({"name": REDIRECTS_CHAIN})),
        SELECTED.base_chain("capture", "nat", "output", -100),
        // nft requires the protocol here, although all of it is TCP.
        SELECTED.rule(REDIRECTS_CHAIN, &[family_in(UNPRIVILEGED), is_tcp(), redirect(configured)]),
        SELECTED.rule(REDIRECTS_CHAIN, &[is_tcp(), redirect(reserved)]),
    ]);
    commands.extend(exclusions(selection).map(|traffic| SELECTED.rule("capture", &[traffic, json!({"return": null})])));

    let mut ports = None;
    let mut owners = Vec::new();
    if !selection.all {
        ports = any_of(&port_of("tcp"), &selection.ports);
        owners.extend([any_of(&meta("skuid"), &selection.users), any_of(&meta("skgid"), &selection.groups)]);
        owners.retain(Option::is_some);
    }

    // Either a user or a group must match, so each has its own rule. Without both, a single rule matches any owner.
    if owners.is_empty() {
        owners.push(None);
    }
    for owner in owners {
        let mut rule: Vec<_> = ports.iter().cloned().chain(owner).collect();
        rule.extend([family_in(ACTIVE), json!({"jump": {"target": REDIRECTS_CHAIN}})]);
        commands.push(SELECTED.rule("capture", &rule));
    }
    commands
}

/// Matches for traffic that is never captured: the node's own, local traffic, and what the options exclude.
fn exclusions(selection: &Selection) -> impl Iterator<Item = Value> {
    let nets = IpNet::aggregate(&selection.exclude_nets);
    let to_nets = |protocol, is_ipv4| {
        let nets: Vec<_> = nets.iter().copied().filter(|net| net.addr().is_ipv4() == is_ipv4).map(prefix).collect();
        (!nets.is_empty()).then(|| one_of(&payload(protocol, "daddr"), nets))
    };
    let always = [differs(&meta("l4proto"), "tcp"), equals(&meta("mark"), SOCKET_MARK), equals(&meta("oifname"), "lo")];
    let users = &selection.agent_users;
    let ports = &selection.exclude_ports;
    let chosen =
        [any_of(&meta("skuid"), users), any_of(&port_of("tcp"), ports), to_nets("ip", true), to_nets("ip6", false)];
    always.into_iter().chain(chosen.into_iter().flatten())
}

/// Shuts the ports of the selection, and opens all others. `rejects_early` means that the kernel can reject packets
/// before it redirects them (Linux 5.9). Otherwise it only drops them.
fn shut(selection: &Selection, rejects_early: bool) -> Vec<Value> {
    let mut commands = SHUT.removal();
    let Some(tcp) = any_of(&port_of("tcp"), &selection.blocked_ports) else { return commands };

    // Published ports of containers are redirected at -100, after connection tracking at -200.
    commands.extend([
        SHUT.create(),
        SHUT.base_chain("prerouting", "filter", "prerouting", -150),
        SHUT.base_chain(LAST_SHUT_CHAIN, "filter", "input", 0),
        SHUT.base_chain("question", "filter", "output", 0),
    ]);

    let drop = json!({"drop": null});
    let reset = json!({"reject": {"type": "tcp reset"}});
    let mut reject = |port: &Value, is_request: &Value, rejection: &Value| {
        let request = [differs(&meta("iifname"), "lo"), port.clone(), is_request.clone()];
        let to_this_host = equals(&json!({"fib": {"result": "type", "flags": ["daddr"]}}), "local");
        let early = if rejects_early { rejection } else { &drop };
        commands.push(SHUT.rule("prerouting", &[&request[..], &[to_this_host, early.clone()]].concat()));
        // Ports that are redirected to one of this host.
        commands.push(SHUT.rule(LAST_SHUT_CHAIN, &[&request[..], std::slice::from_ref(rejection)].concat()));
    };

    // Responses to connections of this host pass.
    let tracked = equals(&json!({"ct": {"key": "direction"}}), "original");
    reject(&tcp, &tracked, &reset);
    // A firewall may exclude packets from connection tracking (`notrack`): then the flags of the first packet tell.
    let syn = 0x02;
    let ack = 0x10;
    reject(&tcp, &equals(&json!({"&": [payload("tcp", "flags"), syn | ack]}), syn), &reset);

    if let Some(udp) = any_of(&port_of("udp"), &(&selection.blocked_ports - &selection.mesh_udp_ports)) {
        let unreachable = json!({"reject": {"type": "icmpx", "expr": "port-unreachable"}});
        let untracked = json!({"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": "untracked"}});
        reject(&udp, &tracked, &unreachable);
        reject(&udp, &untracked, &unreachable);
    }

    // Answers `is_shut`: the two bytes after the UDP header are the port in question.
    let number = one_of(&json!({"payload": {"base": "th", "offset": 64, "len": 16}}), &selection.blocked_ports);
    let to_localhost = equals(&payload("ip", "daddr"), Ipv4Addr::LOCALHOST);
    commands.push(SHUT.rule("question", &[to_localhost, equals(&port_of("udp"), QUESTION_PORT), number, drop]));
    commands
}

/// `None` for an empty set, which nft refuses.
fn any_of<T: serde::Serialize>(left: &Value, set: &BTreeSet<T>) -> Option<Value> {
    (!set.is_empty()).then(|| one_of(left, set))
}

fn port_of(protocol: &str) -> Value {
    payload(protocol, "dport")
}

fn prefix(net: IpNet) -> Value {
    json!({"prefix": {"addr": net.addr(), "len": net.prefix_len()}})
}

fn is_tcp() -> Value {
    equals(&meta("l4proto"), "tcp")
}

fn family_in(set: &str) -> Value {
    equals(&meta("nfproto"), format!("@{set}"))
}

fn redirect(port: u16) -> Value {
    json!({"redirect": {"port": port}})
}

fn has_redirect(ruleset: &Value) -> bool {
    VIRTUAL_IPS.find("rule", ruleset).any(|rule| rule["chain"] == VIPS_CHAIN && is_redirect(rule))
}

fn is_redirect(rule: &Value) -> bool {
    expressions(rule).any(|expression| !expression["redirect"].is_null())
}

fn expressions(rule: &Value) -> impl Iterator<Item = &Value> {
    rule["expr"].as_array().into_iter().flatten()
}

/// Returns the TCP destination ports of a match. nft prints a set with one element as that element.
fn tcp_ports(matched: &Value) -> Vec<u16> {
    if matched["left"] != port_of("tcp") {
        return Vec::new();
    }
    let right = &matched["right"];
    let listed = right["set"].as_array().map_or_else(|| std::slice::from_ref(right), Vec::as_slice);
    listed.iter().filter_map(|port| u16::try_from(port.as_u64()?).ok()).collect()
}

const FILE: &str = "capture.json";

/// The network namespace of the first process is that of the host.
const OF_HOST: &str = "/proc/1/ns/net";
const CURRENT: &str = "/proc/self/ns/net";

/// Traffic captured in addition to virtual IPs, and ports blocked for other hosts.
///
/// If both ports and users are given, both must match.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// All outgoing TCP connections, whatever their port and user.
    pub all: bool,
    /// TCP connections to these ports.
    pub ports: BTreeSet<u16>,
    /// TCP connections of these users.
    pub users: BTreeSet<u32>,
    /// TCP connections of these groups; either a user or a group must match.
    pub groups: BTreeSet<u32>,
    /// Never TCP connections to these ports, such as those of the mesh.
    pub exclude_ports: BTreeSet<u16>,
    /// Never TCP connections to these addresses.
    pub exclude_nets: Vec<IpNet>,
    /// Never TCP connections of these users: those of unprivileged agents.
    pub agent_users: BTreeSet<u32>,
    /// Connections and datagrams from other hosts to these ports are rejected: clients must use the mesh.
    pub blocked_ports: BTreeSet<u16>,
    /// The blocked ports that stay open for datagrams, because the agent uses them for gossip or QUIC.
    pub mesh_udp_ports: BTreeSet<u16>,
}

impl Selection {
    /// Whether anything is captured in addition to virtual IPs.
    pub fn captures(&self) -> bool {
        self.all || !self.ports.is_empty() || !self.users.is_empty() || !self.groups.is_empty()
    }
}

/// A network or a single address.
pub fn network(text: &str) -> Result<IpNet, String> {
    text.parse::<IpNet>()
        .map(|net| net.trunc())
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
        .map_err(|_| format!("'{text}' is no network: write 10.0.0.0/8, or one address"))
}

/// Options of the last installation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Remembered {
    /// Traffic and ports that options have selected.
    pub selection: Selection,
    /// Ports that the configuration has shut: they stay shut while it has errors.
    pub configured: BTreeSet<u16>,
}

/// The file beside the configuration that remembers the options of `starling capture install`.
///
/// A later call without options repeats them: after somebody has removed all rules (`nft flush ruleset`), ports are shut
/// again and the same traffic is captured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RememberedFile(PathBuf);

impl RememberedFile {
    /// The file beside this main configuration file.
    pub fn beside(config: &Path) -> Self {
        Self(config.with_file_name(FILE))
    }

    /// A file that an installation has named.
    pub(super) const fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The remembered options of this network namespace, or of the current one for `None`.
    ///
    /// # Errors
    /// If the file exists and cannot be read.
    pub fn read(&self, netns: Option<&Path>) -> io::Result<Remembered> {
        Ok(self.all()?.remove(&place(netns)).unwrap_or_default())
    }

    /// Remembers options, or removes them if there are none.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, netns: Option<&Path>, remembered: &Remembered) -> io::Result<()> {
        // A malformed file is replaced.
        let before = self.all().unwrap_or_default();
        let place = place(netns);
        let mut all = before.clone();
        if *remembered == Remembered::default() {
            all.remove(&place);
        } else {
            all.insert(place, remembered.clone());
        }

        if all.is_empty() {
            return fs::remove_file(&self.0).or_else(|error| if is_missing(&error) { Ok(()) } else { Err(error) });
        }
        if all == before {
            return Ok(());
        }

        let mut text = serde_json::to_vec_pretty(&all)?;
        text.push(b'\n');

        fs::create_dir_all(atomic_file::directory_of(&self.0))?;
        Draft::new(&self.0, atomic_file::PRIVATE)?.replace(&text)
    }

    fn all(&self) -> io::Result<BTreeMap<String, Remembered>> {
        match fs::read(&self.0) {
            Ok(text) => Ok(serde_json::from_slice(&text)?),
            Err(error) if is_missing(&error) => Ok(BTreeMap::new()),
            Err(error) => Err(error),
        }
    }
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Returns the key of a network namespace in the file. Several namespaces may share a file system, and each has its own
/// options.
fn place(netns: Option<&Path>) -> String {
    if let Some(path) = netns {
        return path.display().to_string();
    }

    let [current, host] = [CURRENT, OF_HOST].map(|path| fs::read_link(path).ok());
    if current == host || host.is_none() {
        "host".to_owned()
    } else {
        current.unwrap_or_default().display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_replaces_our_table() {
        let document = serde_json::from_str::<Value>(&text(&CaptureConfig::default())).unwrap();
        let commands = document["nftables"].as_array().unwrap();
        let table = json!({"table": {"family": "ip", "name": "starling"}});
        assert_eq!(commands[..3], [json!({"add": table}), json!({"delete": table}), json!({"add": table})]);
        assert_eq!(commands[3]["add"]["chain"]["hook"], "output");
        let daddr = json!({"payload": {"protocol": "ip", "field": "daddr"}});
        assert_eq!(
            commands[4]["add"]["rule"]["expr"],
            json!([
                {"match": {"op": "==", "left": daddr, "right": "127.77.0.53"}},
                {"match": {"op": "==", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 53}},
                {"redirect": {"port": 14}},
            ])
        );
        assert_eq!(
            commands[6]["add"]["rule"]["expr"],
            json!([
                {"match": {"op": "==", "left": daddr, "right": {"prefix": {"addr": "127.77.0.0", "len": 16}}}},
                {"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": "tcp"}},
                {"redirect": {"port": 16}},
            ])
        );
    }

    #[test]
    fn foreign_redirects_are_ignored() {
        let rule = |table: &str, expr: Value| json!({"nftables": [{"metainfo": {}}, {"rule": {"family": "ip", "table": table, "chain": "vips", "expr": expr}}]});
        assert!(has_redirect(&rule("starling", json!([{"redirect": {"port": 1}}]))));
        assert!(!has_redirect(&rule("docker", json!([{"redirect": {"port": 1}}]))));
        assert!(!has_redirect(&rule("starling", json!([{"drop": null}]))));
        assert!(!has_redirect(&json!({})));
    }

    fn rules(selection: &Selection) -> Vec<Value> {
        let rules = selected(selection, 16, 4150).into_iter().map(|command| command["add"]["rule"].clone());
        rules.filter(|rule| rule["chain"] == "capture").map(|rule| rule["expr"].clone()).collect()
    }

    #[test]
    fn empty_selection_only_removes_earlier_rules() {
        assert_eq!(selected(&Selection::default(), 16, 4150), SELECTED.removal());
        let only_excluded = Selection { exclude_ports: [22].into(), ..Selection::default() };
        assert_eq!(selected(&only_excluded, 16, 4150), SELECTED.removal());
    }

    #[test]
    fn ports_and_users_must_both_match() {
        let selection = Selection { ports: [5432].into(), users: [7, 8].into(), ..Selection::default() };
        let last = rules(&selection).pop().unwrap();
        assert_eq!(
            last,
            json!([
                {"match": {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": {"set": [5432]}}},
                {"match": {"op": "==", "left": {"meta": {"key": "skuid"}}, "right": {"set": [7, 8]}}},
                {"match": {"op": "==", "left": {"meta": {"key": "nfproto"}}, "right": "@active"}},
                {"jump": {"target": "redirects"}},
            ])
        );
    }

    #[test]
    fn either_user_or_group_must_match() {
        let selection = Selection { users: [7].into(), groups: [9].into(), ..Selection::default() };
        let catching = |selection: &Selection| {
            let catches = |rule: &Value| rule.as_array().is_some_and(|all| !all[all.len() - 1]["jump"].is_null());
            rules(selection).into_iter().filter(catches).collect::<Vec<_>>()
        };
        assert_eq!(catching(&selection).len(), 2);
        let all = catching(&Selection { all: true, ..selection });
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].as_array().unwrap().len(), 2, "no port and no user is asked for");
    }

    #[test]
    fn exclusions_come_before_redirects() {
        let selection = Selection {
            all: true,
            exclude_ports: [22].into(),
            exclude_nets: vec![
                "10.0.0.0/8".parse().unwrap(),
                "10.1.0.0/16".parse().unwrap(),
                "fd00::/8".parse().unwrap(),
            ],
            agent_users: [65_534].into(),
            ..Selection::default()
        };
        let rules = rules(&selection);
        assert_eq!(rules.len(), 8);
        assert!(rules[..7].iter().all(|rule| !rule[1].is_null() && rule[1].get("return").is_some()), "{rules:?}");
        assert_eq!(rules[1][0]["match"]["right"], 0x77);
        assert_eq!(rules[5][0]["match"]["right"]["set"].as_array().unwrap().len(), 1, "one lies within the other");
    }

    #[test]
    fn installed_rules_are_parsed_from_nft() {
        let rule = |table: &str, chain: &str, expr: Value| json!({"rule": {"family": "inet", "table": table, "chain": chain, "expr": expr}});
        let dport = |right: Value| json!([{"match": {"op": "==", "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": right}}]);
        let set = |elements: Value| json!({"set": {"family": "inet", "table": "starling", "name": "active", "elem": elements}});
        let of = |objects: Vec<Value>| InstalledRules::of(&json!({"nftables": objects}));
        assert_eq!(of(vec![]), InstalledRules::default());
        let standing = of(vec![
            rule("starling", "redirects", json!([{"redirect": {"port": 1}}])),
            rule("starling-shut", "input", dport(json!(8080))),
            rule("starling-shut", "input", dport(json!({"set": [1, 2]}))),
            rule("other", "input", dport(json!(9090))),
            set(json!([{"elem": {"val": "ipv4", "timeout": 5}}])),
        ]);
        let blocked_ports = [1, 2, 8080].into();
        assert_eq!(standing, InstalledRules { captures: true, active: true, blocked_ports, remembered: None });
    }

    fn verdicts(chain: &str, rejects_early: bool) -> Vec<Value> {
        let selection = Selection { blocked_ports: [5353, 8080].into(), ..Selection::default() };
        let commands = shut(&selection, rejects_early);
        let rules = commands.into_iter().map(|command| command["add"]["rule"].clone());
        let expressions = rules.filter(|rule| rule["chain"] == chain).map(|rule| rule["expr"].clone());
        expressions.map(|expressions| expressions.as_array().unwrap().last().unwrap().clone()).collect()
    }

    #[test]
    fn port_is_shut_before_and_after_packets_are_redirected() {
        for chain in ["prerouting", LAST_SHUT_CHAIN] {
            let verdicts = verdicts(chain, true);
            assert_eq!(verdicts.len(), 4, "TCP and UDP, each tracked and untracked");
            assert!(verdicts.iter().all(|verdict| !verdict["reject"].is_null()), "{chain}: {verdicts:?}");
        }
        assert!(verdicts("prerouting", false).iter().all(|verdict| verdict.get("drop").is_some()), "Linux 5.4");
    }

    #[test]
    fn gossip_port_stays_open_for_datagrams() {
        let selection =
            Selection { blocked_ports: [7946, 8125].into(), mesh_udp_ports: [7946].into(), ..Selection::default() };
        let rules = json!(shut(&selection, true)).to_string();

        assert!(rules.contains(&one_of(&port_of("tcp"), [7946, 8125]).to_string()), "{rules}");
        assert!(rules.contains(&one_of(&port_of("udp"), [8125]).to_string()), "{rules}");
    }

    #[test]
    fn without_shut_ports_the_table_is_removed() {
        assert_eq!(shut(&Selection::default(), true), SHUT.removal());
    }

    #[test]
    fn port_is_open_without_rules() {
        assert!(!is_shut(47));
    }

    #[test]
    fn network_may_be_a_single_address() {
        assert_eq!(network("10.1.2.3/8").unwrap().to_string(), "10.0.0.0/8");
        assert_eq!(network("::1").unwrap().to_string(), "::1/128");
        assert!(network("home").is_err());
    }

    #[test]
    fn options_are_remembered_for_each_namespace_until_they_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let file = RememberedFile::beside(&directory.path().join("starling.toml"));
        let web = Some(Path::new("/run/netns/web"));
        let selection = Selection {
            ports: [5432].into(),
            exclude_nets: vec!["10.0.0.0/8".parse().unwrap()],
            blocked_ports: [8080].into(),
            ..Selection::default()
        };
        let remembered = Remembered { selection, configured: [9090].into() };
        assert_eq!(file.read(None).unwrap(), Remembered::default());
        file.write(None, &remembered).unwrap();
        assert_eq!((file.read(None).unwrap(), file.read(web).unwrap()), (remembered.clone(), Remembered::default()));
        file.write(web, &remembered).unwrap();
        file.write(None, &Remembered::default()).unwrap();
        assert_eq!((file.read(None).unwrap(), file.read(web).unwrap()), (Remembered::default(), remembered));
        file.write(web, &Remembered::default()).unwrap();
        assert!(!file.path().exists());
    }

    #[test]
    fn malformed_file_is_an_error_and_can_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let file = RememberedFile::beside(&directory.path().join("starling.toml"));
        fs::write(file.path(), "{").unwrap();
        assert!(file.read(None).is_err());
        file.write(None, &Remembered { configured: [80].into(), ..Remembered::default() }).unwrap();
        assert_eq!(file.read(None).unwrap().configured, [80].into());
    }

    mod needs_root {
        use super::*;
        use crate::netns::Netns;

        #[test]
        #[ignore = "needs root, nft and IPv6"]
        fn no_rule_is_missing_between_the_transactions_of_an_installation() {
            let directory = tempfile::tempdir().unwrap();
            let counting = directory.path().join("nft");
            let nft = nftables::find_nft().display().to_string();
            let script = format!("#!/bin/sh\n{nft} \"$@\" && {nft} --terse list ruleset | wc -l >>$0.lines");
            Draft::new(&counting, 0o700).unwrap().replace(script.as_bytes()).unwrap();

            let install_twice = move || {
                let selection = Selection { all: true, ..Selection::default() };
                let config = CaptureConfig { selection, ..CaptureConfig::default() };
                [&config.nft, &counting].map(|nft| load(nft, &config).unwrap().len())
            };
            assert_eq!(Netns::temporary().run(install_twice).unwrap(), [0, 0]);

            let counts = fs::read_to_string(directory.path().join("nft.lines")).unwrap();
            assert_eq!(counts.lines().collect::<BTreeSet<_>>().len(), 1, "{counts}");
        }

        #[test]
        #[ignore = "needs root, nft and IPv6"]
        fn refused_optional_rules_are_reported_and_the_others_installed() {
            let directory = tempfile::tempdir().unwrap();
            let without_zones = directory.path().join("nft");
            let script =
                format!("#!/bin/sh\nsed 's/zone set/unknown set/' | {} \"$@\"", nftables::find_nft().display());
            Draft::new(&without_zones, 0o700).unwrap().replace(script.as_bytes()).unwrap();

            let test = move || {
                let config = CaptureConfig::default();
                assert_eq!(load(&config.nft, &config).unwrap(), BTreeMap::new());

                let skipped = load(&without_zones, &config).unwrap();
                assert!(skipped.keys().eq(&[OptionalRules::Zones, OptionalRules::Ipv6Zones]), "{skipped:?}");
                assert!(skipped[&OptionalRules::Zones].contains("syntax error"), "{skipped:?}");
                assert!(nftables::list(&config.nft).unwrap().to_string().contains("source-ports"));
            };
            Netns::temporary().run(test).unwrap();
        }
    }
}
