//! Fixtures for the tests of this crate, and the exact error messages for invalid files.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use super::*;

/// A host with fixed properties.
pub(crate) fn host() -> Host {
    Host {
        name: Some("this-host".to_owned()),
        address: Some(IpAddr::from([10, 0, 0, 9])),
        source_address: |_| None,
        cores: NonZeroUsize::new(4).unwrap(),
    }
}

/// A directory with `starling.toml` in it.
pub(crate) struct Files(tempfile::TempDir);

impl Files {
    pub(crate) fn new(main: &str) -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.with("starling.toml", main)
    }

    pub(crate) fn with(self, name: &str, text: &str) -> Self {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        self
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn sources(&self) -> Sources {
        Sources { file: Some(self.path("starling.toml")), ..Sources::default() }
    }

    pub(crate) fn load(&self) -> Result<Loaded, ConfigError> {
        self.load_with(&[], &[])
    }

    /// Loads the files with environment variables and `--set` flags.
    pub(crate) fn load_with(&self, env: &[(&str, &str)], set: &[&str]) -> Result<Loaded, ConfigError> {
        let env = env.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        load(&Sources { env, set: set.iter().map(ToString::to_string).collect(), ..self.sources() }, &host())
    }

    /// A message without the directory.
    pub(crate) fn relative(&self, message: &impl ToString) -> String {
        message.to_string().replace(&format!("{}/", self.0.path().display()), "")
    }

    /// The errors as a user sees them.
    pub(crate) fn errors(&self) -> String {
        self.relative(&self.load().map(|loaded| loaded.config).unwrap_err())
    }

    /// The warnings as a user sees them, each in one line.
    pub(crate) fn warnings(&self, env: &[(&str, &str)]) -> Vec<String> {
        let warnings = self.load_with(env, &[]).unwrap().warnings;
        warnings.iter().map(|warning| self.relative(warning).replace('\n', "")).collect()
    }
}

/// Invalid files, each with its error message.
const CASES: &[(&str, &str)] = &[
    ("[node]\nnmae = 'a'", "starling.toml:2: node.nmae: unknown key\n  hint: did you mean 'name'?"),
    ("[nodes]\nname = 'a'", "starling.toml:1: nodes: unknown section\n  hint: did you mean [node]?"),
    ("[services]\nname = 'a'", "starling.toml:1: services: unknown section\n  hint: did you mean [[service]]?"),
    ("zone = 'a'", "starling.toml:1: zone: unknown key\n  hint: did you mean node.zone?"),
    ("[mesh]\nzone = 'a'", "starling.toml:2: mesh.zone: unknown key\n  hint: did you mean node.zone?"),
    (
        "[mesh]\nflavour = 'a'",
        "starling.toml:2: mesh.flavour: unknown key\n  hint: valid keys: seeds, advertise, bind, gossip_port, \
         quic_port, link_port, link_bind, carrier, outage_grace, virtual_network",
    ),
    (
        "node = 'web-1'",
        "starling.toml:1: node: expected a section, found text\n  hint: write [node] and its keys in the lines below it",
    ),
    (
        "[service]\nname = 'a'",
        "starling.toml:1: service: expected [[service]], found a table\n  hint: write [[service]] and its keys in the \
         lines below it",
    ),
    (
        "[node]\nname = 'a b'",
        "starling.toml:2: node.name: 'a b' is not a node name: 1 to 63 of a-z, A-Z, 0-9, '.', '-' and '_', not starting \
         with '.' or '-'\n  hint: set node.name to the name that the certificate was issued for",
    ),
    (
        "[[service]]\nname = 'orders.mesh'\naddress = '127.0.0.1:8080'",
        "starling.toml:2: service[0].name: 'orders.mesh' would be service orders in a namespace called mesh\n  hint: did you \
         mean \"orders\"? .mesh is dns.suffix, for callers to append",
    ),
    (
        "[[listener]]\naddress = '127.0.0.1:9001'\nservice = 'orders.mesh'",
        "starling.toml:3: listener[0].service: 'orders.mesh' would be service orders in a namespace called mesh\n  hint: did \
         you mean \"orders\"? .mesh is dns.suffix, for callers to append",
    ),
    (
        "[mesh]\n[mesh]",
        "starling.toml:2: not valid TOML: duplicate key\n  hint: a key may appear once in a section, and a section once in a file; [[service]] and [[listener]] may be repeated",
    ),
    ("[node]\nname = 7", "starling.toml:2: node.name: expected text, found a number\n  hint: put it in quotes"),
    ("[node]\nzone = ''", "starling.toml:2: node.zone: is empty\n  hint: remove the key to get the default"),
    ("[node]\nshards = 0", "starling.toml:2: node.shards: 0 is out of range\n  hint: write a number from 1 to 256"),
    (
        "[mesh]\nadvertise = '0.0.0.0'",
        "starling.toml:2: mesh.advertise: 0.0.0.0 is not a unicast address\n  hint: write an address of this host; to \
         listen on all of them set mesh.bind",
    ),
    (
        "[mesh]\nadvertise = '10.0.0.1:7946'",
        "starling.toml:2: mesh.advertise: '10.0.0.1:7946' is not an IP address\n  hint: write the address alone, \
         \"10.0.0.1\"; ports are mesh.gossip_port and mesh.quic_port",
    ),
    (
        "[identity]\ntoken_file = '/token'",
        "starling.toml:2: identity.token_file: needs the fingerprint of the mesh\n  hint: set identity.fingerprint to what \
         `starling identity` shows as 'mesh' on any node\nstarling.toml:2: identity.token_file: needs a node to join \
         through\n  hint: set mesh.seeds",
    ),
    (
        "[identity]\nfingerprint = 'ab'",
        "starling.toml:2: identity.fingerprint: 'ab' is not a mesh fingerprint\n  hint: `starling identity` on any node \
         shows it as 'mesh'",
    ),
    (
        "[identity.pods]\nissuer = 'a'\njwks = '/a'\naccount = [{ name = 'web', services = [] }]",
        "starling.toml:4: identity.pods.account[0].name: 'web' is not a service account\n  hint: write NAMESPACE/NAME, such \
         as \"shop/web\"",
    ),
    (
        "[mesh]\nbind = '::'",
        "starling.toml:2: mesh.bind: :: is not of the same family as mesh.advertise, 10.0.0.9\n  hint: write both as \
         IPv4 or both as IPv6",
    ),
    (
        "[mesh]\nadvertise = '127.0.0.1'\nseeds = ['10.0.0.2:7947']",
        "starling.toml:2: mesh.advertise: the seed 10.0.0.2:7947 is another host, which cannot reach 127.0.0.1\n  hint: \
         write the address at which other nodes reach this node",
    ),
    (
        "[mesh]\nquic_port = 70000",
        "starling.toml:2: mesh.quic_port: 70000 is out of range\n  hint: write a number from 1 to 65535",
    ),
    (
        "[mesh]\nquic_port = '7947'",
        "starling.toml:2: mesh.quic_port: '7947' is not a whole number\n  hint: did you mean 7947, without quotes?",
    ),
    (
        "[mesh]\nquic_port = 7946",
        "starling.toml:2: mesh.quic_port: 10.0.0.9:7946 over UDP is taken by mesh.gossip_port, by default \
         (starling.toml)\n  hint: choose another port for one of them",
    ),
    (
        "[mesh]\nbind = '127.0.0.1'\nadvertise = '127.0.0.1'\n[proxy]\nhttp = '127.0.0.1:7947'",
        "starling.toml:5: proxy.http: 127.0.0.1:7947 over TCP is taken by mesh.quic_port, by default (starling.toml)\n  \
         hint: choose another port for one of them",
    ),
    (
        "[mesh]\ncarrier = 'udp'",
        "starling.toml:2: mesh.carrier: 'udp' is not a carrier\n  hint: write \"auto\" (QUIC, and TCP where UDP is blocked), \
         \"quic\" or \"tcp\"",
    ),
    (
        "[mesh]\nseeds = '10.0.0.2:7947'",
        "starling.toml:2: mesh.seeds: expected a list, found text\n  hint: did you mean [\"10.0.0.2:7947\"]?",
    ),
    (
        "[mesh]\nseeds = [\n  '10.0.0.2',\n  'seed:7947',\n  'dns:seed',\n  '[::]:1',\n  '?',\n]",
        "starling.toml:3: mesh.seeds[0]: '10.0.0.2' is not a seed\n  hint: did you mean \"10.0.0.2:7947\"?\n\
         starling.toml:4: mesh.seeds[1]: 'seed:7947' is not a seed\n  hint: a DNS name needs the prefix 'dns:'; did you \
         mean \"dns:seed:7947\"?\n\
         starling.toml:5: mesh.seeds[2]: 'dns:seed' has no port\n  hint: did you mean \"dns:seed:7947\"?\n\
         starling.toml:6: mesh.seeds[3]: '[::]:1' is not a reachable address\n  hint: write \"10.0.0.2:7947\", \
         \"[fd00::2]:7947\" or \"dns:NAME:7947\" (the QUIC port of a node)\n\
         starling.toml:7: mesh.seeds[4]: '?' is not a seed\n  hint: write \"10.0.0.2:7947\", \"[fd00::2]:7947\" or \
         \"dns:NAME:7947\" (the QUIC port of a node)",
    ),
    (
        "[admin]\nlisten = 4191",
        "starling.toml:2: admin.listen: 4191 is not an address\n  hint: did you mean \"127.0.0.1:4191\"? (\"off\" for \
         none)",
    ),
    (
        "[dns]\nlisten = 'localhost:53'",
        "starling.toml:2: dns.listen: 'localhost:53' is not an address\n  hint: names are not looked up here: did you \
         mean \"127.0.0.1:53\"? (\"off\" for none)",
    ),
    (
        "[dns]\nsuffix = '.Mesh'",
        "starling.toml:2: dns.suffix: '.Mesh' is not usable as a suffix\n  hint: did you mean \"mesh\"?",
    ),
    (
        "[dns]\nvip_range = '11.77.0.0/16'",
        "starling.toml:2: dns.vip_range: '11.77.0.0/16' has public addresses: this host could no longer reach them\n  hint: \
         write a range that no program or network uses, such as \"240.77.0.0/16\"",
    ),
    (
        "[dns]\nvip_range = '127.77.3.0/16'",
        "starling.toml:2: dns.vip_range: '127.77.3.0/16' has host bits set\n  hint: did you mean \"127.77.0.0/16\"?",
    ),
    (
        "[dns]\nvip_range = '127.0.0.0/16'",
        "starling.toml:2: dns.vip_range: '127.0.0.0/16' includes 127.0.0.0/24, which the host itself uses\n  hint: \
         write a range that no program or network uses, such as \"240.77.0.0/16\"",
    ),
    (
        "[proxy]\nsocks5 = '127.0.0.1:4191'",
        "starling.toml:2: proxy.socks5: 127.0.0.1:4191 over TCP is taken by admin.listen, by default (starling.toml)\n  \
         hint: choose another port for one of them",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\ncgroup = '/sys/fs/cgroup/a'",
        "starling.toml:4: service[0].cgroup: '/sys/fs/cgroup/a' is a file system path\n  hint: did you mean \"/a\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nuser = -1",
        "starling.toml:4: service[0].user: -1 is not a user\n  hint: write a user name or ID, such as \"web\" or 1000",
    ),
    (
        "[capture]\nunknown = 'drop'",
        "starling.toml:2: capture.unknown: 'drop' is not a valid value\n  hint: write \"pass\" or \"refuse\"",
    ),
    (
        "[capture]\nshut = 8080",
        "starling.toml:2: capture.shut: expected a list, found a number\n  hint: write the ports as [8080, 9090]",
    ),
    (
        "[capture]\nshut = [8080, 7947]",
        "starling.toml:2: capture.shut: 7947 is mesh.quic_port, which other nodes need\n  hint: write ports of programs \
         only",
    ),
    (
        "[dns]\nprivate_domains = ['*.corp']",
        "starling.toml:2: dns.private_domains[0]: '*.corp' is not a domain\n  hint: write a DNS domain, such as \
         \"corp.example\"",
    ),
    (
        "[[capture.namespace]]\npath = '/run/netns/web'",
        "starling.toml:1: capture.namespace[0].source: is missing\n  hint: write the service that runs in the namespace, such as \
         source = \"web\"",
    ),
    (
        "[proxy]\nhttp = '127.0.0.1:4191'",
        "starling.toml:2: proxy.http: 127.0.0.1:4191 over TCP is taken by admin.listen, by default (starling.toml)\n  \
         hint: choose another port for one of them",
    ),
    (
        "[[service]]\nname = 'a'\n[[service]]\naddress = '127.0.0.1:1'",
        "starling.toml:1: service[0].address: is missing\n  hint: write the address of the program, such as address = \
         \"127.0.0.1:8080\"\n\
         starling.toml:3: service[1].name: is missing\n  hint: write the name that callers use, such as name = \"orders\"",
    ),
    (
        "[[service]]\nname = 'a'\nadress = '127.0.0.1:1'",
        "starling.toml:3: service[0].adress: unknown key\n  hint: did you mean 'address'?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '8080'",
        "starling.toml:3: service[0].address: '8080' is not an address\n  hint: did you mean \"127.0.0.1:8080\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '0.0.0.0:80'",
        "starling.toml:3: service[0].address: 0.0.0.0:80 is not an address to connect to\n  hint: did you mean \
         \"127.0.0.1:80\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1'",
        "starling.toml:3: service[0].address: '127.0.0.1' is not an address\n  hint: the port is missing: \
         \"127.0.0.1:PORT\"",
    ),
    (
        "[[service]]\nname = 'My_Shop'\naddress = '127.0.0.1:1'",
        "starling.toml:2: service[0].name: 'My_Shop' is not a DNS label: 1 to 63 of a-z, 0-9 and '-', not starting or \
         ending with '-'\n  hint: did you mean \"my-shop\"?",
    ),
    (
        "[[listener]]\naddress = '127.0.0.1:1'\nservice = 'orders.'",
        "starling.toml:3: listener[0].service: 'orders.' is not a service name: write name or name.namespace\n  hint: did you \
         mean \"orders\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nprotocol = 'mysql'",
        "starling.toml:4: service[0].protocol: 'mysql' is not a protocol\n  hint: did you mean \"tcp\"? it carries TLS and \
         protocols that the mesh does not know",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nprotocol = 'htpp'",
        "starling.toml:4: service[0].protocol: 'htpp' is not a protocol\n  hint: did you mean \"http\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nprotocol = 'tcp'\nsplit_by = 'caller, cookie:io'",
        "starling.toml:5: service[0].split_by: a tcp service has no headers or cookies\n  hint: write \"caller\"",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nlabels = { v = 1 }",
        "starling.toml:4: service[0].labels: 'v': expected text, found a number\n  hint: write labels = { version = \
         \"v1\" }",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\n[[service]]\nname = 'a.default'\naddress = '127.0.0.1:2'",
        "starling.toml:5: service[1].name: 'a' is already offered by service[0].name (starling.toml:2)\n  hint: give each \
         copy its own instance = \"NAME\"; a further port of one program belongs in ports.NAME",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:9001'\n[[listener]]\naddress = '0.0.0.0:9001'\nservice = 'b'",
        "starling.toml:3: service[0].address: 127.0.0.1:9001 is listener[0].address of this node, not the address of a program\n  \
         hint: write the address that the program listens on",
    ),
    (
        "[[listener]]\naddress = '127.0.0.1:1'\nservice = 'a'\n[[listener]]\naddress = '0.0.0.0:1'\nservice = 'b'",
        "starling.toml:5: listener[1].address: 0.0.0.0:1 over TCP is taken by listener[0].address (starling.toml:2)\n  \
         hint: choose another port for one of them",
    ),
    (
        "[[listener]]\naddress = '127.77.0.1:80'\nservice = 'a'",
        "starling.toml:2: listener[0].address: 127.77.0.1:80 is in dns.vip_range, 127.77.0.0/16, which is reserved for services\n  hint: write an address outside of it, such as 127.0.0.1",
    ),
    ("[log]\nlevel = 'inof'", "starling.toml:2: log.level: 'inof' is not a level\n  hint: did you mean \"info\"?"),
    (
        "[telemetry]\notlp = 'localhost:4318'",
        "starling.toml:2: telemetry.otlp: 'localhost:4318' is not an http URL\n  hint: write the collector's address, \
         such as \"http://127.0.0.1:4318\"",
    ),
    (
        "[telemetry]\nsampling = 1.5",
        "starling.toml:2: telemetry.sampling: 1.5 is out of range\n  hint: write a number from 0.0 (none) to 1.0 (all)",
    ),
    (
        "[telemetry]\nsampling = 'half'",
        "starling.toml:2: telemetry.sampling: 'half' is not a number\n  hint: write a number from 0.0 (none) to 1.0 \
         (all), without quotes",
    ),
    (
        "[defaults]\ndrain_timeout = -1",
        "starling.toml:2: defaults.drain_timeout: -1 is not a duration\n  hint: write a duration from \"1ms\" to \"24h\"",
    ),
    (
        "[defaults]\ntimeout = 500",
        "starling.toml:2: defaults.timeout: 500 has no unit\n  hint: did you mean \"500ms\" or \"500s\"?",
    ),
    (
        "[defaults]\ntimeout = '1.5m'",
        "starling.toml:2: defaults.timeout: '1.5m' is not a duration\n  hint: did you mean \"90s\"?",
    ),
    (
        "[[service]]\nname = ''\naddress = '::1:8080'",
        "starling.toml:2: service[0].name: is empty\n  hint: the key is required: write the name that callers use, such as \
         name = \"orders\"\nstarling.toml:3: service[0].address: '::1:8080' is not an address\n  hint: did you mean \
         \"[::1]:8080\"?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '*:8080'\nport = '8k'",
        "starling.toml:3: service[0].address: '*:8080' is not an address\n  hint: did you mean \"127.0.0.1:8080\"?\n\
         starling.toml:4: service[0].port: '8k' is not a whole number\n  hint: did you mean 8192, without quotes?",
    ),
    (
        "[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\nroute = { hedge = 'yes', breaker = false }",
        "starling.toml:4: service[0].route.breaker: is not a circuit breaker setting\n  hint: did you mean \"off\"?\n\
         starling.toml:4: service[0].route.hedge: expected true or false, found text\n  hint: did you mean true, without quotes?",
    ),
    (
        "[[egress]]\nname = 'pay.mesh'\naddress = 'https://api.example.com/v1'\nprotocol = 'https'",
        "starling.toml:3: egress[0].address: 'https://api.example.com/v1' is not a host with a port\n  hint: did you mean \
         \"api.example.com:443\"?\nstarling.toml:4: egress[0].protocol: 'https' is not a protocol\n  hint: did you mean \
         \"http\", with tls = true?",
    ),
    (
        "[[ingress]]\naddress = 443\nservice = 'web.mesh'",
        "starling.toml:2: ingress[0].address: 443 is not an address\n  hint: did you mean \"0.0.0.0:443\"?\n\
         starling.toml:3: ingress[0].service: 'web.mesh' would be service web in a namespace called mesh\n  hint: did you \
         mean \"web\"? .mesh is dns.suffix, for callers to append",
    ),
    (
        "[admin]\nsocket = '127.0.0.1:4191'\n[defaults]\ntimeout = '2 days'",
        "starling.toml:2: admin.socket: '127.0.0.1:4191' is an address, not a path\n  hint: write the path of a file or \
         directory\nstarling.toml:4: defaults.timeout: '2 days' is out of range\n  hint: write a duration from \"1ms\" to \
         \"24h\", or \"off\" for none",
    ),
    (
        "[[capture.namespace]]\npath = 'web'\nsource = 'web'",
        "starling.toml:2: capture.namespace[0].path: 'web' is a name, not a path\n  hint: did you mean \"/run/netns/web\"?",
    ),
    (
        "[log]\naccess = 'on'",
        "starling.toml:2: log.access: 'on' is not a file\n  hint: did you mean \"stdout\"? write \"stdout\", \"off\" or the path \
         of a file",
    ),
    (
        "[node]\ndata_dir = '$HOME/x'",
        "starling.toml:2: node.data_dir: '$HOME/x': variables are not expanded here\n  hint: write the value itself",
    ),
    (
        "[proxy]\nhttp = false\nsocks5 = '127.0.0.1:4140'",
        "starling.toml:2: proxy.http: is not an address\n  hint: did you mean \"off\"?",
    ),
    (
        "[telemetry]\notlp = 'grpc://me:secret@host:4317'",
        "starling.toml:2: telemetry.otlp: 'grpc://***@host:4317' is not an http URL\n  hint: write the collector's address, such \
         as \"http://127.0.0.1:4318\"",
    ),
    ("[defaults]\ntimeout = 15", "starling.toml:2: defaults.timeout: 15 has no unit\n  hint: did you mean \"15s\"?"),
    (
        "[defaults]\ntimeout = 'soon'",
        "starling.toml:2: defaults.timeout: 'soon' is not a duration\n  hint: write a number and a unit, such as \
         \"250ms\", \"15s\", \"2m\" or \"1h\"",
    ),
    (
        "[defaults]\ntimeout = '0s'",
        "starling.toml:2: defaults.timeout: '0s' is out of range\n  hint: write a duration from \"1ms\" to \"24h\", or \"off\" for none",
    ),
];

#[test]
fn every_error_names_its_file_its_line_its_key_and_a_hint() {
    let invalid: Vec<String> = CASES
        .iter()
        .filter_map(|(file, expected)| {
            let actual = Files::new(file).errors();
            (actual != *expected).then(|| format!("--- file\n{file}\n--- expected\n{expected}\n--- actual\n{actual}\n"))
        })
        .collect();
    assert!(invalid.is_empty(), "{}", invalid.join("\n"));
}

#[test]
fn errors_of_all_files_are_reported_together_in_order() {
    let files = Files::new("[node]\nnmae = 'a'\n[[service]]\nname = 'A'\naddress = 'b'\n")
        .with("conf.d/a.toml", "[[service]]\nname = 'c'\naddress = 'd'\n");
    let errors = files.errors();
    let causes: Vec<&str> = errors.lines().filter(|line| !line.starts_with(' ')).collect();
    assert_eq!(
        causes,
        [
            "conf.d/a.toml:3: service[0].address: 'd' is not an address",
            "starling.toml:2: node.nmae: unknown key",
            "starling.toml:4: service[0].name: 'A' is not a DNS label: 1 to 63 of a-z, 0-9 and '-', not starting or \
             ending with '-'",
            "starling.toml:5: service[0].address: 'b' is not an address",
        ]
    );
}
