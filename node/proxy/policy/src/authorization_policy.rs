//! The document `AuthorizationPolicy` and its parser. An unreadable part becomes a condition that cannot be decided,
//! and a [`PolicyDefect`].

use std::fmt::{self, Write as _};

use serde_json::{Map, Value};
use starling_documents::Document;
use starling_proto::{DNS_SUFFIX, ServiceName, ServicePattern, nearest};

use crate::authorize::{Action, Mode};
use crate::conditions::{AnyOf, Conditions, Match, Operation, RequestSelector};
use crate::path::PathPattern;

/// Kind of the document.
pub const KIND: &str = "AuthorizationPolicy";

const SPEC: Level = Level { place: "spec", keys: &["services", "action", "mode", "replaces", "rules", "tests"] };
const RULE: Level = Level { place: "an entry of spec.rules", keys: &["from", "to"] };
const FROM: Level = Level { place: "an entry of rules.from", keys: &["service"] };
const TO: Level = Level { place: "an entry of rules.to", keys: &["methods", "paths", "ports"] };
const TEST: Level = Level { place: "an entry of spec.tests", keys: &["from", "to", "request", "port", "expect"] };

/// Methods of the registry (RFC 9110, section 16.1), and some that caches and discovery protocols use.
const METHODS: &str = "GET HEAD POST PUT DELETE CONNECT OPTIONS TRACE PATCH QUERY ACL BASELINE-CONTROL BIND CHECKIN \
                       CHECKOUT COPY LABEL LINK LOCK MERGE MKACTIVITY MKCALENDAR MKCOL MKREDIRECTREF MKWORKSPACE MOVE \
                       ORDERPATCH PROPFIND PROPPATCH REBIND REPORT SEARCH UNBIND UNCHECKOUT UNLINK UNLOCK UPDATE \
                       UPDATEREDIRECTREF VERSION-CONTROL PURGE BAN NOTIFY SUBSCRIBE UNSUBSCRIBE M-SEARCH";
/// Maximum length of a value in a message.
const MAX_SHOWN: usize = 60;

/// A policy, ready for decisions.
///
/// Reading never fails, because a node must not lose a policy that a later version wrote. An unreadable part becomes a
/// condition that cannot be decided: a Deny policy then refuses, and an Allow policy does not allow.
#[derive(Debug, Clone)]
pub struct AuthorizationPolicy {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Public key of the signer; empty for a draft.
    pub signer: String,
    /// Effect of a matching rule.
    pub action: Action,
    /// Whether the policy is enforced or only audited.
    pub mode: Mode,
    /// Name of the policy of this namespace that an audited policy would replace.
    pub replaces: Option<String>,
    services: AnyOf<ServicePattern>,
    /// One matching rule is enough. An Allow policy without rules allows nothing.
    pub(crate) rules: Vec<Conditions>,
    pub(crate) tests: Vec<Test>,
    problems: Vec<PolicyDefect>,
}

impl AuthorizationPolicy {
    /// Reads the body of a document.
    #[must_use]
    pub fn new(namespace: &str, name: &str, signer: &str, spec: &Value) -> Self {
        let mut reader =
            Reader { namespace, path: vec![Step::Key("spec")], unread: Effect::Undecided, problems: vec![] };
        let (fields, is_known) = reader.object(spec, &SPEC, "");

        let services = if let Some(services) = fields.and_then(|fields| fields.get("services")) {
            reader.at("services", |reader| reader.any_of(services, Reader::own_service))
        } else {
            // If there is an unknown key, it is reported already and may be a misspelled `services`. A second problem
            // would not help.
            if is_known {
                reader.problem(
                    Effect::Undecided,
                    "it selects no services",
                    "write services: [NAME], or [\"*\"] for all",
                );
            }
            AnyOf::unknown()
        };

        let action = reader.word(fields, "action", &[("Allow", Action::Allow), ("Deny", Action::Deny)]);
        let mode = reader.word(fields, "mode", &[("Enforce", Mode::Enforce), ("Audit", Mode::Audit)]);

        let replaces = fields.and_then(|fields| fields.get("replaces"));
        let replaces = replaces.map(|name| reader.at("replaces", |reader| reader.text(name).map(str::to_owned)));
        if matches!(replaces, Some(Some(_))) && mode != Some(Mode::Audit) {
            let cause = "only a policy in the mode Audit is compared with another one";
            reader
                .at("replaces", |reader| reader.problem(Effect::Useless, cause, "add mode: Audit, or remove this key"));
        }

        let rules = fields.and_then(|fields| fields.get("rules"));
        let mut rules = rules.map_or_else(Vec::new, |rules| reader.at("rules", |reader| reader.rules(rules, action)));
        if action == Some(Action::Deny) && rules.is_empty() {
            if is_known {
                reader.problem(
                    Effect::Useless,
                    "a Deny policy without rules refuses nothing",
                    "rules: [{}] refuses all",
                );
            } else {
                // A key of a later version may have the rules.
                rules.push(Conditions::unknown());
            }
        }

        if action.is_none() {
            rules = vec![Conditions::unknown()];
        }
        for rule in &mut rules {
            rule.has_unknown |= !is_known || mode.is_none() || replaces == Some(None);
        }

        let tests = reader.tests(fields, services.known.first());
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            signer: signer.to_owned(),
            // An unreadable action may mean Allow or Deny, so fail closed.
            action: action.unwrap_or(Action::Deny),
            mode: mode.unwrap_or_default(),
            replaces: replaces.flatten(),
            services,
            rules,
            tests,
            problems: reader.problems,
        }
    }

    /// Reads a signed document; `None` in a deletion.
    #[must_use]
    pub fn of_document(document: &Document) -> Option<Self> {
        let spec = serde_json::from_slice(document.body()?).unwrap_or_default();
        let name = document.name();
        Some(Self::new(&name.namespace, &name.name, &document.signer().to_string(), &spec))
    }

    /// All parts that are unreadable, have no effect, or are suspicious.
    #[must_use]
    pub fn problems(&self) -> &[PolicyDefect] {
        &self.problems
    }

    /// The parts that this version cannot read.
    pub fn unreadable(&self) -> impl Iterator<Item = &PolicyDefect> {
        self.problems.iter().filter(|problem| problem.effect == Effect::Undecided)
    }

    /// The selected services, with their keys.
    pub fn services(&self) -> impl Iterator<Item = (String, &ServicePattern)> {
        let all = self.services.known.iter().enumerate();
        all.map(|(index, service)| (format!("spec.services[{index}]"), service))
    }

    /// The callers that rules and tests name, with their keys.
    #[must_use]
    pub fn callers(&self) -> Vec<(String, ServicePattern)> {
        let of_rule = |(rule, conditions): (usize, &Conditions)| {
            let sources = conditions.sources.iter().flat_map(|sources| &sources.known).cloned().enumerate();
            sources
                .map(move |(from, source)| (format!("spec.rules[{rule}].from[{from}].service"), source))
                .collect::<Vec<_>>()
        };
        let of_tests =
            self.tests.iter().map(|test| (format!("spec.tests[{}].from", test.number - 1), (&test.from).into()));
        self.rules.iter().enumerate().flat_map(of_rule).chain(of_tests).collect()
    }

    /// The ports that rules name, with their keys.
    #[must_use]
    pub fn ports(&self) -> Vec<(String, u16)> {
        let mut found = Vec::new();
        for (rule, conditions) in self.rules.iter().enumerate() {
            for (to, operation) in conditions.operations.iter().flat_map(|operations| &operations.known).enumerate() {
                let ports = operation.ports.iter().flat_map(|ports| &ports.known).enumerate();
                found.extend(
                    ports.map(|(port, number)| (format!("spec.rules[{rule}].to[{to}].ports[{port}]"), *number)),
                );
            }
        }
        found
    }

    /// Namespace and name, for messages.
    pub(crate) fn label(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Whether the policy selects `service` by a name or pattern that leaves out `other`.
    ///
    /// Every pattern leaves out the other namespaces. Beside a service of another namespace, only a name therefore counts.
    pub(crate) fn singles_out(&self, service: &ServiceName, other: &ServiceName) -> bool {
        if service.namespace() != other.namespace() {
            return self.named_services().any(|named| named == *service);
        }
        self.services.known.iter().any(|pattern| pattern.matches(service) && !pattern.matches(other))
    }

    /// The services that the policy selects without a `*`.
    pub(crate) fn named_services(&self) -> impl Iterator<Item = ServiceName> {
        self.services.known.iter().filter_map(ServicePattern::service)
    }

    /// Whether the policy selects this service. Unknown if some of its services cannot be read.
    pub(crate) fn selects(&self, service: &ServiceName) -> Match {
        if self.namespace != service.namespace() {
            return Match::No;
        }
        self.services.matches(|pattern| Match::from(pattern.matches(service)))
    }
}

/// Reads an object with the keys `from` and `to`. The keys of the problems are relative to it.
#[must_use]
pub fn read_selector(namespace: &str, rule: &Value) -> (RequestSelector, Vec<PolicyDefect>) {
    let mut reader = Reader { namespace, path: Vec::new(), unread: Effect::Undecided, problems: Vec::new() };
    (RequestSelector(reader.rule(rule, Action::Deny)), reader.problems)
}

/// A request with its expected result.
#[derive(Debug, Clone)]
pub(crate) struct Test {
    /// Position in `spec.tests`, from 1.
    pub(crate) number: usize,
    pub(crate) from: ServiceName,
    /// The called service, in the policy's own namespace.
    pub(crate) to: ServiceName,
    /// Method and path; `None` for a TCP connection.
    pub(crate) http: Option<(String, String)>,
    /// Port of the service; 0 if unknown.
    pub(crate) port: u16,
    pub(crate) is_allowed: bool,
}

/// A part of a policy that is unreadable, has no effect, or is suspicious.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyDefect {
    /// Path of the key, such as `spec.rules[0].to[1].ports`.
    pub key: String,
    /// The cause.
    pub cause: String,
    /// How to correct it; may be empty.
    pub hint: String,
    /// The consequence.
    pub effect: Effect,
}

/// Consequence of a [`PolicyDefect`] for decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// This version cannot read the part, which becomes a condition that cannot be decided.
    Undecided,
    /// The part has no effect.
    Useless,
    /// The part is valid, but its author probably meant something else.
    Suspicious,
}

impl fmt::Display for PolicyDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.cause)
    }
}

/// The keys of an object in a policy.
#[derive(Debug)]
struct Level {
    place: &'static str,
    keys: &'static [&'static str],
}

/// Hint for an unknown key: the one that it probably means, or where it belongs.
#[must_use]
pub fn key_hint(key: &str, known: &[&str]) -> String {
    let lower = key.trim().to_ascii_lowercase();
    if let Some(meant) = nearest(&lower, known.iter().copied()) {
        return format!("did you mean {meant}?");
    }
    match [SPEC, RULE, FROM, TO, TEST].iter().find(|level| level.keys.contains(&&*lower)) {
        Some(level) => format!("{lower} belongs into {}", level.place),
        None => format!("known here: {}", known.join(", ")),
    }
}

struct Reader<'p> {
    namespace: &'p str,
    path: Vec<Step>,
    /// The effect that is reported for an unreadable value.
    unread: Effect,
    problems: Vec<PolicyDefect>,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Key(&'static str),
    Index(usize),
}

type Fields<'v> = Option<&'v Map<String, Value>>;

impl Reader<'_> {
    fn at<T>(&mut self, key: &'static str, read: impl FnOnce(&mut Self) -> T) -> T {
        self.within(Step::Key(key), read)
    }

    fn within<T>(&mut self, step: Step, read: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(step);
        let value = read(self);
        self.path.pop();
        value
    }

    fn place(&self) -> String {
        let mut place = String::new();
        for step in &self.path {
            _ = match step {
                Step::Key(key) if place.is_empty() => write!(place, "{key}"),
                Step::Key(key) => write!(place, ".{key}"),
                Step::Index(index) => write!(place, "[{index}]"),
            };
        }
        place
    }

    fn problem(&mut self, effect: Effect, cause: impl Into<String>, hint: impl Into<String>) {
        self.problems.push(PolicyDefect { key: self.place(), cause: cause.into(), hint: hint.into(), effect });
    }

    /// Reports a value that cannot be read.
    fn unread<T>(&mut self, cause: impl Into<String>, hint: impl Into<String>) -> Option<T> {
        self.problem(self.unread, cause, hint);
        None
    }

    /// The fields of an object, and whether all its keys are known. Reports each unknown key. `example`: a valid value,
    /// for the hint.
    fn object<'v>(&mut self, value: &'v Value, level: &Level, example: &str) -> (Fields<'v>, bool) {
        let Some(fields) = value.as_object() else {
            let hint = if example.is_empty() { String::new() } else { format!("write {example}") };
            self.problem(self.unread, format!("{} is no object with keys", shown(value)), hint);
            return (None, false);
        };

        let unknown: Vec<_> = fields.keys().filter(|key| !level.keys.contains(&key.as_str())).collect();
        for key in &unknown {
            self.problems.push(PolicyDefect {
                key: format!("{}.{}", self.place(), key.escape_debug()),
                cause: "unknown key".to_owned(),
                hint: key_hint(key, level.keys),
                effect: self.unread,
            });
        }
        (Some(fields), unknown.is_empty())
    }

    /// Reads a list of alternatives. An empty list mostly comes from a template whose variable is empty, so it counts as
    /// unreadable and not as "any".
    fn any_of<T>(&mut self, value: &Value, mut read: impl FnMut(&mut Self, &Value) -> Option<T>) -> AnyOf<T> {
        let Some(list) = value.as_array().filter(|list| !list.is_empty()) else {
            if value.is_array() || value.is_null() {
                let hint = "add an entry, or leave out the key for any";
                self.problem(self.unread, "the list is empty, so it matches nothing", hint);
            } else {
                let value = shown(value);
                self.problem(self.unread, format!("{value} is no list"), format!("did you mean [{value}]?"));
            }
            return AnyOf::unknown();
        };

        let entry = |(index, entry)| self.within(Step::Index(index), |reader| read(reader, entry));
        let read: Vec<Option<T>> = list.iter().enumerate().map(entry).collect();
        AnyOf { has_unknown: read.iter().any(Option::is_none), known: read.into_iter().flatten().collect() }
    }

    /// Reads a key whose value is one of `words`. The first word is the default.
    fn word<T: Copy>(&mut self, fields: Fields<'_>, key: &'static str, words: &[(&str, T)]) -> Option<T> {
        let Some(value) = fields.and_then(|fields| fields.get(key)) else { return Some(words[0].1) };
        let text = value.as_str().unwrap_or_default();
        if let Some((_, found)) = words.iter().find(|(word, _)| *word == text) {
            return Some(*found);
        }

        let all = || words.iter().map(|(word, _)| *word);
        let has_same_start = |word: &str| text.get(..3).is_some_and(|start| word[..3].eq_ignore_ascii_case(start));
        let meant = all().find(|word| has_same_start(word)).or_else(|| nearest(text, all()));
        let hint = match meant {
            Some(meant) => format!("did you mean {meant}?"),
            None => format!("write {}", all().collect::<Vec<_>>().join(" or ")),
        };
        self.at(key, |reader| reader.unread(format!("unknown value {}", shown(value)), hint))
    }

    fn rules(&mut self, rules: &Value, action: Option<Action>) -> Vec<Conditions> {
        if rules.as_array().is_some_and(Vec::is_empty) {
            return Vec::new();
        }
        let action = action.unwrap_or(Action::Deny);
        let read = self.any_of(rules, |reader, rule| Some(reader.rule(rule, action)));
        if action == Action::Allow {
            // A rule with only `from`, followed by one with only `to`, is probably one rule that a stray `-` has split.
            let has = |rule: &Conditions| (rule.sources.is_some(), rule.operations.is_some());
            let is_split = |pair: &[Conditions]| (has(&pair[0]), has(&pair[1])) == ((true, false), (false, true));
            let pairs = read.known.windows(2).enumerate().filter(|(_, pair)| is_split(pair));
            for (index, _) in pairs {
                let cause = "this rule allows its requests to every caller";
                let hint = "if it belongs to the rule before, remove the '-' in front of `to`";
                self.within(Step::Index(index + 1), |reader| reader.problem(Effect::Suspicious, cause, hint));
            }
        }

        if read.has_unknown { vec![Conditions::unknown()] } else { read.known }
    }

    fn rule(&mut self, rule: &Value, action: Action) -> Conditions {
        let (fields, is_known) = self.object(rule, &RULE, "{ from: [{ service: NAME }] }");
        let get = |key| fields.and_then(|fields| fields.get(key));
        let sources = get("from").map(|from| self.at("from", |reader| reader.any_of(from, Reader::caller)));
        let operations =
            get("to").map(|to| self.at("to", |reader| reader.any_of(to, |reader, to| reader.operation(to, action))));
        Conditions { sources, operations, has_unknown: !is_known }
    }

    fn caller(&mut self, from: &Value) -> Option<ServicePattern> {
        let example =
            from.as_str().map_or_else(|| "{ service: NAME }".to_owned(), |name| format!("{{ service: {name} }}"));
        let (fields, is_known) = self.object(from, &FROM, &example);
        let Some(service) = fields?.get("service") else {
            return if is_known { self.unread("it names no service", "write { service: NAME }") } else { None };
        };

        // The service is read even beside an unknown key, so that its problems are reported too.
        let pattern = self.at("service", |reader| reader.service(service));
        if is_known { pattern } else { None }
    }

    fn operation(&mut self, to: &Value, action: Action) -> Option<Operation> {
        let (fields, is_known) = self.object(to, &TO, "{ methods: [GET], paths: [/items] }");
        let fields = fields?;
        if fields.is_empty() {
            self.problem(Effect::Useless, "it has no condition", "leave out `to` for any request");
        }
        let paths = fields.get("paths").map(|paths| self.at("paths", |reader| reader.any_of(paths, Reader::path)));
        Some(Operation {
            methods: fields.get("methods").map(|all| self.at("methods", |reader| reader.any_of(all, Reader::method))),
            paths: paths.map(|paths| if action == Action::Deny { paths.flat_map(PathPattern::alike) } else { paths }),
            ports: fields.get("ports").map(|ports| self.at("ports", |reader| reader.any_of(ports, Reader::port))),
            has_unknown: !is_known,
        })
    }

    fn method(&mut self, value: &Value) -> Option<String> {
        let method = self.text(value)?;
        let any = "leave out `methods` for any method";
        if !is_word(method) {
            return self
                .unread(format!("'{method}' is no method"), if method == "*" { any } else { "write [GET, POST]" });
        }

        let capitals = method.to_ascii_uppercase();
        let cause = format!("'{method}' is no HTTP method");
        if ["ANY", "ALL"].contains(&&*capitals) {
            self.problem(Effect::Useless, cause, any);
        } else if let Some(meant) = nearest(&capitals, METHODS.split_whitespace()).filter(|meant| *meant != method) {
            self.problem(Effect::Useless, cause, format!("did you mean {meant}?"));
        } else if capitals != method {
            self.problem(Effect::Useless, cause, format!("did you mean {capitals}?"));
        } else if !is_registered(method) {
            self.problem(Effect::Suspicious, format!("'{method}' is no registered HTTP method"), "");
        }
        Some(method.to_owned())
    }

    fn path(&mut self, value: &Value) -> Option<PathPattern> {
        let text = self.text(value)?;
        match text.parse::<PathPattern>() {
            Ok(pattern) => {
                if let Some((cause, hint)) = PathPattern::other_syntax(text) {
                    self.problem(Effect::Suspicious, cause, hint);
                }
                Some(pattern)
            }
            Err(reason) => self.unread(reason, ""),
        }
    }

    fn port(&mut self, value: &Value) -> Option<u16> {
        let port = value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0);
        if port.is_some() {
            return port;
        }

        let meant = value.as_str().and_then(|text| text.trim().parse::<u16>().ok()).filter(|port| *port != 0);
        let hint =
            meant.map_or_else(|| "write a number from 1 to 65535".to_owned(), |port| format!("did you mean {port}?"));
        self.unread(format!("{} is no port", shown(value)), hint)
    }

    /// A called service, of the document's own namespace.
    fn own_service(&mut self, value: &Value) -> Option<ServicePattern> {
        let text = self.text(value)?;
        if let Some((name, rest)) = text.split_once('.') {
            let is_own = [self.namespace, DNS_SUFFIX, &format!("{}.{DNS_SUFFIX}", self.namespace)].contains(&rest);
            let hint = if is_own { format!("did you mean {name}?") } else { "write the name alone".to_owned() };
            return self.unread(format!("'{text}': a policy selects services of its own namespace"), hint);
        }
        if text.contains('/') {
            return self
                .unread(format!("'{text}': a policy selects services of its own namespace"), "write the name alone");
        }
        self.pattern(&format!("{}/{text}", self.namespace), text)
    }

    /// A caller. A name without a namespace is in the document's namespace.
    fn service(&mut self, value: &Value) -> Option<ServicePattern> {
        let text = self.text(value)?;
        let whole = if text.contains(['/', '.']) { text.to_owned() } else { format!("{}/{text}", self.namespace) };
        let Some(name) = text.strip_suffix(DNS_SUFFIX).and_then(|name| name.strip_suffix('.')) else {
            return self.pattern(&whole, text);
        };

        let hint = format!("did you mean {name}? For a namespace called {DNS_SUFFIX}, write {DNS_SUFFIX}/{name}");
        let cause = format!("'{text}': callers append .{DNS_SUFFIX}, it is no part of the name");
        let pattern = whole.parse().ok();
        self.problem(if pattern.is_some() { Effect::Useless } else { self.unread }, cause, hint);
        pattern
    }

    fn pattern(&mut self, whole: &str, text: &str) -> Option<ServicePattern> {
        let error = match whole.parse::<ServicePattern>() {
            Ok(pattern) => return Some(pattern),
            Err(error) => error.to_string(),
        };

        let meant = text.trim().to_ascii_lowercase().replace(['_', ' '], "-");
        let is_valid = meant != text && meant.parse::<ServicePattern>().is_ok();
        self.unread(error, if is_valid { format!("did you mean {meant}?") } else { String::new() })
    }

    fn text<'v>(&mut self, value: &'v Value) -> Option<&'v str> {
        match value {
            Value::String(text) => Some(text),
            Value::Number(_) | Value::Bool(_) => {
                self.unread(format!("{value} is no text"), format!("did you mean \"{value}\"?"))
            }
            Value::Null => self.unread("it is empty", "write a value"),
            _ => self.unread(format!("{} is no text", shown(value)), ""),
        }
    }

    fn tests(&mut self, fields: Fields<'_>, selected: Option<&ServicePattern>) -> Vec<Test> {
        let Some(tests) = fields.and_then(|fields| fields.get("tests")) else { return Vec::new() };
        if tests.as_array().is_some_and(Vec::is_empty) {
            return Vec::new();
        }

        self.unread = Effect::Useless;
        let selected = selected.and_then(ServicePattern::service);
        let mut number = 0;
        self.at("tests", |reader| {
            reader.any_of(tests, |reader, test| {
                number += 1;
                reader.test(test, number, selected.as_ref())
            })
        })
        .known
    }

    fn test(&mut self, test: &Value, number: usize, selected: Option<&ServiceName>) -> Option<Test> {
        let (fields, is_known) = self.object(test, &TEST, "{ from: NAME, request: GET /items, expect: allowed }");
        if !is_known {
            return None;
        }
        let fields = fields?;

        let Some(from) = fields.get("from") else { return self.unread("it names no caller", "write from: NAME") };
        let from = self.at("from", |reader| reader.one_service(from))?;
        let to = match (fields.get("to"), selected) {
            (Some(to), _) => self.at("to", |reader| {
                let to = reader.one_service(to)?;
                let cause = format!("'{to}' is in another namespace: its own policies have tests for it");
                if to.namespace() == reader.namespace { Some(to) } else { reader.unread(cause, "") }
            })?,
            (None, Some(selected)) => selected.clone(),
            (None, None) => return self.unread("it names no called service", "write to: NAME"),
        };

        let http = match fields.get("request") {
            None => None,
            Some(request) => Some(self.at("request", |reader| reader.request(request))?),
        };
        let port = match fields.get("port") {
            None => 0,
            Some(port) => self.at("port", |reader| reader.port(port))?,
        };

        if !fields.contains_key("expect") {
            return self.unread("it expects nothing", "write expect: allowed, or denied");
        }
        let is_allowed = self.word(Some(fields), "expect", &[("allowed", true), ("denied", false)])?;
        Some(Test { number, from, to, http, port, is_allowed })
    }

    /// A caller or called service of a test.
    fn one_service(&mut self, value: &Value) -> Option<ServiceName> {
        let pattern = self.service(value)?;
        pattern.service().or_else(|| self.unread(format!("{} is a pattern", shown(value)), "name one service"))
    }

    /// Method and path.
    fn request(&mut self, value: &Value) -> Option<(String, String)> {
        let text = self.text(value)?;
        let parts = text.split_once(' ').filter(|(_, path)| path.starts_with('/') && !path.contains(' '));
        let Some((method, path)) = parts else {
            return self.unread(format!("'{text}' is no request"), "write a method and a path, such as GET /items/1");
        };
        if !is_word(method) {
            return self.unread(format!("'{method}' is no method"), "");
        }
        if !is_registered(method) {
            self.problem(Effect::Suspicious, format!("'{method}' is no registered HTTP method"), "");
        }
        Some((method.to_owned(), path.to_owned()))
    }
}

fn is_word(method: &str) -> bool {
    !method.is_empty() && method.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-')
}

fn is_registered(method: &str) -> bool {
    METHODS.split_whitespace().any(|known| known == method)
}

/// A value for a message.
fn shown(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_SHOWN) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
