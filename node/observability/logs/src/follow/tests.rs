//! Sources and searches on real files. The tests drive the polls. Those in `system` use the real `logrotate` and `journalctl`.

use std::fs::{File, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime};

use nix::sys::stat::Mode;
use tempfile::TempDir;

use super::*;
use crate::line::Level;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

struct Host {
    agent: Option<Shared>,
    services: Vec<ServiceLog>,
    programs: Programs,
    root: PathBuf,
    _directory: TempDir,
}

fn script(text: &str) -> Vec<String> {
    ["sh", "-c", text, "sh"].map(String::from).into()
}

fn run(program: &str, arguments: &[&str], input: &[u8]) {
    let path = format!("{}:/usr/sbin:/usr/lib/systemd", std::env::var("PATH").unwrap());
    let child =
        Command::new(program).env("PATH", path).args(arguments).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap_or_else(|error| panic!("{program} is needed, see .ci/install: {error}"));
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_mins(1), "the condition was not met");
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

impl Host {
    /// Each source is the service of the same name. Globs are relative to the host's directory.
    fn new(sources: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        fs::create_dir(root.join("log")).unwrap();
        let services = sources.iter().map(|&name| {
            let source = name.parse().unwrap_or_else(|_| Source::Files(format!("{}/{name}", root.display())));
            ServiceLog { service: name.into(), source, pattern: None }
        });
        let journalctl = vec!["journalctl".into(), format!("--directory={}/log", root.display())];
        let programs = Programs { journalctl, systemctl: script("echo LoadState=loaded") };
        Self { agent: None, services: services.collect(), programs, root, _directory: directory }
    }

    fn started(sources: &[&str]) -> Self {
        let mut host = Self::new(sources);
        host.restart();
        host
    }

    fn restart(&mut self) {
        self.agent = None;
        let agent = Shared::new(&self.path("store"), 64 << 20, None, self.programs.clone());
        self.agent.insert(agent).set_services(self.services.clone());
    }

    fn agent(&self) -> &Shared {
        self.agent.as_ref().unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        OpenOptions::new().create(true).append(true).open(self.path(name)).unwrap().write_all(bytes.as_ref()).unwrap();
    }

    fn poll(&self, polls: u32) {
        (0..polls).for_each(|_| self.agent().poll(clock::now_millis()));
    }

    fn search(&self, query: &Query) -> Found {
        search(&self.agent().records, query, clock::now_millis(), SEARCH_TIMEOUT)
    }

    fn texts_of(&self, query: &Query) -> Vec<String> {
        self.search(query).lines.into_values().map(|line| line.text).collect()
    }

    fn texts_after(&self, polls: u32) -> Vec<String> {
        self.poll(polls);
        self.texts_of(&Query::default())
    }

    fn dropped(&self) -> Vec<(&'static str, u64)> {
        self.agent().status().dropped.into_iter().filter(|(_, count)| *count > 0).collect()
    }

    fn problems(&self) -> String {
        self.agent()
            .status()
            .problems
            .iter()
            .map(|(name, problem)| format!("{name}: {problem}; {}", problem.hint))
            .collect::<Vec<_>>()
            .concat()
    }

    fn wait_for_problem(&self, text: &str) {
        wait_until(|| {
            self.poll(1);
            self.problems().contains(text)
        });
    }

    fn wait_for_texts(&self, texts: &[&str]) {
        wait_until(|| self.texts_after(1).len() >= texts.len());
        assert_eq!(self.texts_after(1), texts);
    }

    fn logrotate(&self, options: &str) {
        let root = self.root.display();
        fs::write(self.path("conf"), format!("{root}/log/a.log {{\nrotate 5\n{options}\n}}\n")).unwrap();
        for name in ["conf", "log"] {
            fs::set_permissions(self.path(name), Permissions::from_mode(0o700)).unwrap();
        }
        run("logrotate", &["--force", &format!("--state={root}/state"), &format!("{root}/conf")], b"");
    }

    /// Appends entries of unit, priority and message to a journal file.
    fn journal(&self, file: &str, entries: &[(&str, u8, &[u8])]) {
        let mut export = Vec::new();
        for (unit, priority, message) in entries {
            let micros = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
            write!(export, "__REALTIME_TIMESTAMP={micros}\n__MONOTONIC_TIMESTAMP={micros}\n_BOOT_ID={TRACE}\n")
                .unwrap();
            write!(export, "_SYSTEMD_UNIT={unit}\nPRIORITY={priority}\nMESSAGE\n").unwrap();
            export.extend([&(message.len() as u64).to_le_bytes(), *message, b"\n\n"].concat());
        }
        run("systemd-journal-remote", &[&format!("--output={}/log/{file}.journal", self.root.display()), "-"], &export);
    }
}

#[test]
fn new_source_starts_at_the_end_and_later_file_at_the_beginning() {
    let mut host = Host::new(&["log/*.log"]);
    host.write("log/a.log", "old\n");
    host.restart();
    host.write("log/a.log", "one\n");
    host.write("log/b.log", "two\n");
    assert_eq!(host.texts_after(3), ["one", "two"]);
}

#[test]
fn copy_that_is_seen_before_the_truncation_is_not_read_again() {
    let host = Host::started(&["log/a.log*"]);
    host.write("log/a.log", "one\n");
    host.poll(3);
    fs::copy(host.path("log/a.log"), host.path("log/a.log.1")).unwrap();
    host.poll(5);
    fs::write(host.path("log/a.log"), "two\n").unwrap();
    assert_eq!(host.texts_after(30), ["one", "two"]);
    assert_eq!(host.dropped(), []);
}

#[test]
fn new_file_with_the_inode_or_first_lines_of_an_old_one_is_read() {
    let mut host = Host::started(&["log/a.log"]);
    let banner = "b".repeat(2000);
    host.write("log/a.log", format!("{banner}\none\n"));
    host.poll(3);
    fs::write(host.path("log/a.log"), format!("{banner}\ntwo\n")).unwrap();
    assert_eq!(host.texts_after(3), [&banner, "one", &banner, "two"]);
    assert_eq!(host.dropped(), [("rotated", 1)]);
    host.agent = None;
    fs::remove_file(host.path("log/a.log")).unwrap();
    host.write("log/a.log", format!("{banner}\nsix\n"));
    host.restart();
    assert_eq!(host.texts_after(3)[4..], [&banner, "six"]);
}

#[test]
fn quiet_file_is_read_after_its_renaming_and_closed_after_its_deletion() {
    let host = Host::started(&["log/a.log"]);
    host.write("log/a.log", "one\n");
    host.poll(400);
    fs::rename(host.path("log/a.log"), host.path("log/b")).unwrap();
    host.poll(20);
    host.write("log/b", "two");
    fs::remove_file(host.path("log/b")).unwrap();
    assert_eq!(host.texts_after(12), ["one", "two"]);
    let mut open = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    assert!(!open.any(|path| path.starts_with(&host.root)));
    assert!(host.problems().contains("no file matches"));
}

#[test]
fn file_that_was_quiet_for_an_hour_is_resumed() {
    let mut host = Host::new(&["log/a.log"]);
    host.write("log/a.log", "old\n");
    File::open(host.path("log/a.log")).unwrap().set_modified(SystemTime::now() - Duration::from_hours(2)).unwrap();
    host.restart();
    host.poll(3);
    host.write("log/a.log", "one\n");
    assert_eq!(host.texts_after(3), ["one"]);
}

#[test]
fn odd_bytes_cost_only_themselves_and_long_line_is_cut_between_characters() {
    let host = Host::started(&["log/*"]);
    host.write("log/a", b"\xEF\xBB\xBFone\r\n  \ncaf\xE9\n\0\0\0two\n");
    host.write("log/a", format!("{}\nlast", "€".repeat(100_000)));
    host.write("log/compressed", zstd::encode_all(&b"hidden\n"[..], 1).unwrap());
    assert_eq!(host.texts_after(15), ["one", "caf\u{FFFD}", "two", &"€".repeat(21_845), "last"]);
    assert_eq!(host.dropped(), [("too_long", 1)]);
}

#[test]
fn last_line_without_newline_keeps_its_order() {
    let host = Host::started(&["log/a"]);
    host.write("log/a", "one\ntwo");
    host.agent().poll(clock::now_millis() + 100);
    (0..15).for_each(|_| host.agent().poll(clock::now_millis() + 3000));
    assert_eq!(host.texts_after(0), ["one", "two"]);
}

#[test]
fn backlog_that_takes_seconds_to_read_keeps_its_order() {
    let host = Host::started(&["log/a"]);
    host.write("log/a", format!("{}\n", "x".repeat(999)).repeat(5000) + "last\n");
    for _ in 0..4 {
        let is_started = host.agent().status().lines > 0;
        host.agent().poll(clock::now_millis() + if is_started { 3000 } else { 100 });
    }

    assert_eq!(host.texts_of(&Query { limit: 1, ..Query::default() }), ["last"]);
}

#[test]
fn hole_after_truncation_is_skipped() {
    let host = Host::started(&["log/a.log"]);
    host.write("log/a.log", "one\n");
    host.poll(3);
    File::create(host.path("log/a.log")).unwrap().write_all_at(b"two\n", 1 << 30).unwrap();
    assert_eq!(host.texts_after(1), ["one", "two"]);
}

#[test]
fn links_pipes_and_devices_show_no_key_and_do_not_block() {
    let host = Host::started(&["log/*/*"]);
    for (name, mode) in [("identity/key", 0o600), ("identity/readable", 0o644), ("log/key", 0o600)] {
        host.write(name, "PRIVATE KEY\n");
        fs::set_permissions(host.path(name), Permissions::from_mode(mode)).unwrap();
    }
    host.write("log/a/real", "one\n");
    symlink(host.path("identity"), host.path("log/b")).unwrap();
    for (index, target) in
        ["../../identity/key", "../../identity/readable", "../key", "/dev/zero", "real"].iter().enumerate()
    {
        symlink(target, host.path(&format!("log/a/{index}"))).unwrap();
    }
    fs::hard_link(host.path("identity/key"), host.path("log/a/hard")).unwrap();
    nix::unistd::mkfifo(&host.path("log/a/pipe"), Mode::S_IRWXU).unwrap();
    assert_eq!(host.texts_after(15), ["one"]);
    assert!(host.problems().contains("cannot read"));
}

#[test]
fn log_directory_that_becomes_a_link_shows_no_key() {
    let host = Host::started(&["link/*"]);
    host.write("identity/key", "PRIVATE KEY\n");
    fs::set_permissions(host.path("identity/key"), Permissions::from_mode(0o600)).unwrap();
    symlink(host.path("identity"), host.path("link")).unwrap();
    assert!(host.texts_after(15).is_empty() && host.problems().contains("private file"));
}

#[test]
fn parts_of_container_lines_are_joined_by_stream_also_across_a_restart() {
    let mut host = Host::started(&["log/pod-*/*/*.log"]);
    let at = clock::now_millis() - 5000;
    let time = jiff::Timestamp::from_millisecond(at.try_into().unwrap()).unwrap();
    let file = "log/pod-1/app/0.log";
    host.write(file, format!("{time} stdout P {{\"msg\":\"pa\n{time} stderr P oo\n{time} stderr F ps\n{time} std"));
    host.poll(3);
    host.restart();
    host.write(file, format!("out F id\",\"level\":\"error\",\"trace_id\":\"{TRACE}\"}}\n"));
    for part in ["dock", "er\\n"] {
        host.write(file, format!("{{\"log\":\"{part}\",\"stream\":\"stdout\",\"time\":\"{time}\"}}\n"));
    }
    assert_eq!(host.texts_after(3), ["oops", &format!("paid level=error trace_id={TRACE}"), "docker"]);
    let found = host.search(&Query { trace: Some(TRACE.into()), level: Some(Level::Error), ..Query::default() });
    assert_eq!(found.lines.values().map(|line| line.at).collect::<Vec<_>>(), [at]);
}

#[test]
fn stack_trace_is_one_entry_with_the_line_that_reports_it() {
    let errors = [
        "ERROR failed\nTraceback (most recent call last):\n  File \"a.py\", line 1\n    pay()\nshop.Declined: no money",
        "ERROR failed\njava.io.IOException: closed\n\tat Shop.pay(Shop.java:1)\nCaused by: Timeout\n\t... 1 more",
        "Traceback (most recent call last):\n  File \"a.py\", line 1\nKeyboardInterrupt",
        "panic: nil map\ngoroutine 1 [running]:\nmain.(*Shop).pay(0x0)\n\t/src/main.go:1 +0x1d",
        "TypeError: cart is undefined\n    at pay (shop.js:1:1)",
    ];
    let host = Host::started(&["log/a"]);
    for error in errors {
        host.write("log/a", format!(" INFO served\n{error}\n"));
    }

    assert_eq!(host.texts_after(3).len(), 2 * errors.len());
    assert_eq!(host.texts_of(&Query { level: Some(Level::Error), ..Query::default() }), errors);
}

#[test]
fn unrelated_lines_are_not_joined_to_a_stack_trace() {
    let java = "java.io.IOException: closed\n\tat Shop.pay(Shop.java:1)";
    let python = "Traceback (most recent call last):\n  File \"a.py\", line 1\nKeyError: 1";
    let chained = format!("{python}\nDuring handling of the above exception, another exception occurred:\n{python}");
    let entries = [java, java, "WARNING disk is full", python, &chained];

    let host = Host::started(&["log/a"]);
    host.write("log/a", entries.join("\n") + "\n");
    assert_eq!(host.texts_after(3), entries);

    let at = jiff::Timestamp::now();
    host.write("log/a", format!("{at} stderr F Traceback (most recent call last):\n{at} stdout F GET /x 200\n"));
    assert!(host.texts_after(3).contains(&"GET /x 200".to_owned()));
}

#[test]
fn colored_line_is_found_by_the_text_that_one_sees() {
    let host = Host::started(&["log/a"]);
    host.write("log/a", format!("\x1b[1;31mdeclined\x1b[0m \x1b[36mtrace_id\x1b[m=\x1b[35m{TRACE}\x1b[0m\n"));
    host.poll(3);

    let query = Query { grep: Some("declined trace_id=".into()), trace: Some(TRACE.into()), ..Query::default() };
    assert_eq!(host.texts_of(&query), [format!("declined trace_id={TRACE}")]);
}

#[test]
fn line_breaks_in_the_message_of_an_exception_do_not_split_the_entry() {
    let traceback = "Traceback (most recent call last):\n  File \"a.py\", line 1";
    let psycopg = format!("{traceback}\npsycopg2.errors.UniqueViolation: duplicate key\nDETAIL:  Key (id)=(1) exists.");
    let chain = "The above exception was the direct cause of the following exception:";
    let entries = [
        &format!("ERROR failed\n{psycopg}\n[SQL: INSERT INTO orders\nVALUES (1)]\n[parameters: ('10:00:00',)]"),
        "::1 - - [02/Jan/2026:10:00:00 +0000] \"GET / HTTP/1.1\" 500 0",
        &format!("{traceback}\nValueError: two\nlines\n{chain}\n{psycopg}"),
        "served",
        "ERROR failed\nshop.CartException: two\nlines\n\tat A.b(A.java:1)\nCaused by: Timeout: a\nb\n\t... 1 more",
        "served",
        "Exception in thread \"main\" java.lang.AssertionError:\nExpected: 1\n     but: 2\nsorry\n\tat A.b(A.java:1)",
        "TypeError: without frames",
        "options:\n  port 80",
        "served",
    ];

    let host = Host::started(&["log/a"]);
    host.write("log/a", entries.join("\n") + "\n");
    assert_eq!(host.texts_after(3), entries);
}

#[test]
fn stored_file_that_cannot_be_opened_at_the_start_is_kept_and_read_later() {
    let mut host = Host::started(&["log/a"]);
    host.write("log/a", "one\n");
    host.poll(30);

    let set_mode = |path: PathBuf, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    for (name, mode) in [("", 0o755), ("store", 0o777), ("store/0000000000.zst", 0)] {
        set_mode(host.path(name), mode);
    }

    // Root may open any file. This changes only the current thread, and does nothing for other users.
    let user = nix::unistd::setfsuid(65534.into());
    host.agent = Some(Shared::new(&host.path("store"), 1 << 20, None, Programs::default()));
    nix::unistd::setfsuid(user);

    let status = host.agent().status().store;
    assert!(status.damaged_files == 0 && status.bytes > 0, "{status:?}");
    assert!(status.problem.unwrap().message.contains("Permission denied"));

    set_mode(host.path("store/0000000000.zst"), 0o600);
    assert_eq!(host.texts_after(0), ["one"]);
}

#[test]
fn search_filters_and_hides_expired_lines() {
    let host = Host::started(&["log/a", "log/b"]);
    host.write("log/a", "{\"msg\":\"CAF\\u00c9 a.b\",\"user\":\"x\"}\nWARN aXb\n");
    host.write("log/b", "other\n");
    host.poll(30);
    let grep = |text: &str| host.texts_of(&Query { grep: Some(text.into()), ..Query::default() });
    for text in ["café", "A.B", "user=x", "\"user\":\"x\""] {
        assert_eq!(grep(text), ["CAFÉ a.b user=x"]);
    }
    assert_eq!(host.texts_of(&Query { service: Some("log/b".into()), ..Query::default() }), ["other"]);
    assert_eq!(host.texts_of(&Query { level: Some(Level::Warning), ..Query::default() }), ["WARN aXb"]);
    let later = clock::now_millis() + RETENTION + 1000;
    assert!(search(&host.agent().records, &Query::default(), later, SEARCH_TIMEOUT).lines.is_empty());
    host.agent().poll(later);
    assert_eq!(host.agent().status().store.bytes, 0);
}

#[test]
fn stopped_reader_gets_no_line_twice_and_a_count_of_missed_ones() {
    let mut host = Host::started(&["log/a"]);
    host.write("log/a", "one\n");
    host.poll(3);
    let query = Query { after: Some(host.search(&Query::default()).cursor), limit: 2, ..Query::default() };
    host.write("log/a", "flood\n".repeat(20_000));
    host.poll(1);
    host.write("log/a", "two\nthree\n");
    host.restart();
    host.poll(1);
    let found = host.search(&query);
    assert_eq!(host.texts_of(&query), ["two", "three"]);
    assert!(found.missed == 20_000 && found.stopped_at.is_some());
    host.restart();
    host.poll(3);
    let next = host.search(&Query { after: Some(found.cursor), ..query });
    assert!(next.lines.is_empty() && next.stopped_at.is_none());
}

#[test]
fn flood_is_skipped_and_counted_and_starves_no_other_service() {
    let host = Host::started(&["log/a", "log/b"]);
    let flood = format!("{}\n", "x".repeat(999)).repeat(20_000);
    host.write("log/a", &flood);
    host.write("log/b", "one\n");
    host.poll(2);
    assert_eq!(host.texts_of(&Query { service: Some("log/b".into()), ..Query::default() }), ["one"]);
    assert!(host.agent().status().lines < 10_000);
    host.write("log/a", &flood);
    host.write("log/a", &flood);
    host.poll(2);
    assert_eq!(host.dropped(), [("rate_limit", 60_001 - host.agent().status().lines)]);
}

#[test]
fn idle_follower_writes_nothing_and_empty_positions_file_is_reported() {
    let mut host = Host::started(&["log/a"]);
    host.write("log/a", "one\n");
    host.poll(30);
    fs::write(host.path("store/positions.json"), "").unwrap();
    host.poll(400);
    host.restart();
    assert_eq!(host.agent().status().store.damaged_files, 1);
    host.write("log/a", "two\n");
    assert_eq!(host.texts_after(3), ["one", "two"]);
}

#[test]
fn thread_forwards_lines_and_saves_positions_on_drop() {
    let host = Host::new(&["log/a"]);
    let (sender, forwarded) = mpsc::channel();
    for text in ["one", "two"] {
        let sender = sender.clone();
        let logs = Logs::new(&host.path("store"), 1 << 20, Some(Box::new(move |line| sender.send(line.text).unwrap())));
        logs.set_services(host.services.clone());
        host.write("log/a", format!("{text}\n"));
        logs.set_services(host.services.clone());
        assert_eq!(forwarded.recv_timeout(Duration::from_mins(1)).unwrap(), text);
    }
    assert_eq!(Logs::new(&host.path("store"), 1 << 20, None).search(&Query::default()).lines.len(), 2);
}

#[test]
fn bad_message_of_journalctl_is_passed_and_counted() {
    let mut host = Host::new(&["journal:a.service"]);
    let micros = clock::now_millis() * 1000;
    host.programs.journalctl = script(&format!(
        r#"entry() {{ printf '__CURSOR=s=1;i=%s;b=1\n__REALTIME_TIMESTAMP={micros}\nMESSAGE=%s\n\n' $1 $2; }}
        if [ -e "{0}" ] && [ "${{*%--since*}}" != "$*" ]; then entry 5 two; exec tail -f /dev/null; fi
        touch "{0}"; entry 1 one; echo 'Failed to iterate through journal: Bad message' >&2; exit 1"#,
        host.path("started").display()
    ));
    host.restart();
    host.wait_for_texts(&["one", "two"]);
    assert_eq!((host.dropped(), &*host.problems()), (vec![("journal_gap", 3)], ""));
}

#[test]
fn valid_source_is_displayed_as_written_and_invalid_one_is_refused() {
    for text in ["journal:orders@1.service", "/var/log/pods/shop_orders-*/*/*.log"] {
        assert_eq!(text.parse::<Source>().unwrap().to_string(), text);
    }
    for text in ["", "journal:", "journal:a b", "orders.log", "/var/log/", "/var/**/a.log", "/var/[a.log"] {
        assert!(text.parse::<Source>().is_err(), "{text}");
    }
}

#[test]
fn only_cgroup_of_system_service_has_a_unit() {
    let unit = |cgroup| Source::of_cgroup(Path::new(cgroup)).map(|source| source.to_string());
    assert_eq!(unit("/system.slice/web.service/worker").unwrap(), "journal:web.service");
    for cgroup in ["/", "/system.slice", "/system.slice/docker-1.scope", "/user.slice/user@1.service/a.service"] {
        assert_eq!(unit(cgroup), None);
    }
}

mod needs_logrotate {
    use super::*;

    #[test]
    #[ignore = "needs logrotate"]
    fn rotation_neither_loses_nor_repeats_lines() {
        for options in
            ["create", "copytruncate", "create\ncompress\ndelaycompress", "copytruncate\ncompress\ndelaycompress"]
        {
            for (glob, is_stopped) in
                [("log/a.log", false), ("log/a.log*", false), ("log/a.log", true), ("log/a.log*", true)]
            {
                let mut host = Host::started(&[glob]);
                let mut written = Vec::new();
                for round in 0..3 {
                    written.extend(["banner".into(), format!("read {round}"), format!("unread {round}")]);
                    host.write("log/a.log", format!("banner\nread {round}\n"));
                    host.poll(3);
                    host.write("log/a.log", format!("unread {round}\n"));
                    host.agent.take_if(|_| is_stopped);
                    host.logrotate(options);
                    if is_stopped {
                        host.restart();
                    }
                    assert_eq!(host.texts_after(3), written, "{options} {glob} {is_stopped}");
                }
                assert_eq!(host.texts_after(30), written, "{options} {glob} {is_stopped}");
            }
        }
    }

    #[test]
    #[ignore = "needs logrotate"]
    fn files_of_several_rotations_during_a_stop_are_read_once() {
        for (options, glob) in [("create", "log/a.log"), ("copytruncate", "log/a.log"), ("create", "log/a.log*")] {
            let mut host = Host::started(&[glob]);
            host.write("log/a.log", "read\n");
            host.poll(3);
            host.agent = None;
            for line in ["first\n", "second\n"] {
                host.write("log/a.log", line);
                host.logrotate(options);
            }
            host.write("log/a.log", "third\n");
            host.write("log/a.log.offset", "no log\n");
            host.restart();
            let mut texts = host.texts_after(30);
            texts.retain(|text| text != "no log" || !glob.ends_with('*'));
            assert_eq!(texts, ["read", "first", "second", "third"], "{options} {glob}");
        }
    }

    #[test]
    #[ignore = "needs journalctl and systemd-journal-remote"]
    fn journal_is_followed_across_a_restart() {
        let mut host = Host::new(&["journal:a.service"]);
        host.journal("1", &[("a.service", 6, b"old")]);
        let written = clock::now_millis();
        wait_until(|| clock::now_millis() > written);
        host.restart();
        host.poll(1);
        host.journal("1", &[("a.service", 3, b"caf\xE9\n\nb"), ("b.service", 6, b"other")]);
        host.wait_for_texts(&["caf\u{FFFD}\n\nb"]);
        host.agent = None;
        let long = "x".repeat(100_000);
        host.journal("1", &[("a.service", 6, b"more".as_slice()); 20]);
        host.journal("1", &[("a.service", 6, long.as_bytes())]);
        host.restart();
        host.wait_for_texts(&[["caf\u{FFFD}\n\nb"].as_slice(), &["more"; 20], &[&long[..64 << 10]]].concat());
        assert_eq!(host.texts_of(&Query { level: Some(Level::Error), ..Query::default() }).len(), 1);
        assert_eq!((host.dropped(), &*host.problems()), (vec![("too_long", 1)], ""));
    }

    #[test]
    #[ignore = "needs journalctl and systemd-journal-remote"]
    fn deleted_journal_file_is_counted_and_the_next_entry_is_read() {
        let mut host = Host::started(&["journal:a.service"]);
        host.journal("1", &[("a.service", 6, b"one")]);
        host.wait_for_texts(&["one"]);
        host.agent = None;
        host.journal("1", &[("a.service", 6, b"lost")]);
        host.journal("2", &[("a.service", 6, b"two")]);
        fs::remove_file(host.path("log/1.journal")).unwrap();
        host.restart();
        host.wait_for_texts(&["one", "two"]);
        assert_eq!(host.dropped(), [("journal_gap", 1)]);
    }

    #[test]
    #[ignore = "needs journalctl and systemd-journal-remote"]
    fn missing_right_for_the_journal_names_service_and_command() {
        let mut host = Host::new(&["journal:a.service"]);
        host.journal("1", &[("a.service", 6, b"one")]);
        fs::set_permissions(host.path("log/1.journal"), Permissions::from_mode(0o000)).unwrap();
        if nix::unistd::geteuid().is_root() {
            let unprivileged = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
            fs::set_permissions(&host.root, Permissions::from_mode(0o755)).unwrap();
            host.programs.journalctl.splice(..0, unprivileged.map(String::from));
        }
        host.restart();
        host.wait_for_problem("sudo usermod -aG systemd-journal ");
        assert!(host.problems().starts_with("journal:a.service: cannot read the journal"));
    }

    #[test]
    #[ignore = "needs journalctl and systemd-journal-remote"]
    fn unknown_unit_and_missing_journalctl_are_reported() {
        let mut host = Host::new(&["journal:a.service"]);
        host.journal("1", &[("b.service", 6, b"other")]);
        host.programs.systemctl = script("echo LoadState=not-found");
        host.restart();
        host.wait_for_problem("systemd has no unit a.service");
        host.programs.journalctl = vec![host.path("missing").display().to_string()];
        host.restart();
        host.wait_for_problem("cannot run journalctl");
    }
}
