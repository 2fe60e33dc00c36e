//! A user's directory with the files of an experiment.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde_json::Value;
use starling_testbed::{Output, Process, binary, wait_until};
use tempfile::TempDir;

pub(super) const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
/// A web server that fails while the file `broken` exists, and is slow while `slow` does. It listens on all addresses.
const SERVER: &str = "
import http.server, os, time
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if os.path.exists('slow'): time.sleep(1.5)
        self.send_response(500 if os.path.exists('broken') else 200); self.end_headers(); self.wfile.write(os.environ['CHAOS_HOST'].encode())
http.server.ThreadingHTTPServer(('0.0.0.0', 8080), Web).serve_forever()
";
const SERVICES: &str = "
zones: { a: 1, b: 1 }
services:
  - { name: web, run: python3 web.py, address: 127.0.0.1:8080, hosts: [b], config: { limit: 'off', route: { breaker: 'off' } } }
";
const PROBES: &str = "probes: [{ name: page, http: { url: 'http://web.mesh:8080/', contains: b-1 }, timeout: 20s }]";
/// Prints the name of each test case of a `JUnit` file, with the tag of its result.
const READ_JUNIT: &str = "import xml.etree.ElementTree as xml\nfor case in xml.parse('junit.xml').iter('testcase'): print(case[0].tag, case.get('name'))";

/// A user's directory with the files of an experiment. A drop ends its hosts.
pub(super) struct Project {
    pub(super) files: TempDir,
    pub(super) temporary: TempDir,
    /// The command line of `starling`.
    starling: Vec<PathBuf>,
}

impl Project {
    pub(super) fn new() -> Self {
        let [files, temporary] = [0, 1].map(|_| TempDir::with_prefix("a b").unwrap());
        let project = Self { files, temporary, starling: vec![binary::starling()] };
        project.write("web.py", SERVER);
        project.write("services.yaml", SERVICES);
        project
    }

    /// Runs the commands as an ordinary user, also if the test runs as root.
    pub(super) fn without_root(mut self) -> Self {
        if geteuid().is_root() {
            let copy = self.files.path().join("starling");
            assert!(Command::new("cp").arg(binary::starling()).arg(&copy).status().unwrap().success());
            for directory in [&self.files, &self.temporary] {
                fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
            }
            self.starling = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"].map(PathBuf::from).into();
            self.starling.push(copy);
        }
        self
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.files.path().join(name), text).unwrap();
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.files.path().join(name)).unwrap_or_default()
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.starling[0]);
        command.args(&self.starling[1..]).arg("chaos").args(arguments).current_dir(&self.files);
        // The PATH of an ordinary user, which lacks the directory of `nft`.
        command.env("TMPDIR", self.temporary.path()).env("PATH", "/usr/bin:/bin");
        command
    }

    pub(super) fn chaos(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap().into()
    }

    /// Plays steps. Returns the exit code, and the result and name of the first check in all three reports.
    #[track_caller]
    pub(super) fn run(&self, steps: &str) -> (Option<i32>, String) {
        self.write("test.yaml", &format!("{PROBES}\nsteps: {steps}"));
        let output = self.chaos(&["run", "test.yaml", "--junit", "junit.xml", "--report", "report.html", "-o", "json"]);
        let first =
            serde_json::from_str::<Value>(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))["checks"][0].clone();
        let [result, name] = ["result", "name"].map(|key| first[key].as_str().unwrap().to_owned());
        let junit =
            Output::from(Command::new("python3").args(["-c", READ_JUNIT]).current_dir(&self.files).output().unwrap());
        assert!(junit.expect_success("it is XML").lines().next().unwrap().ends_with(&name), "{junit:?}");
        assert_eq!(self.read("report.html").contains(&format!("<b>{name}</b>")), result != "passed", "{output:?}");
        eprintln!("{}{first}", output.stderr);
        for file in ["broken", "slow"] {
            let _ = fs::remove_file(self.files.path().join(file));
        }
        (output.status.code(), format!("{result} {name}"))
    }

    /// Starts the hosts of a file with this text.
    #[track_caller]
    pub(super) fn up(self, hosts: &str) -> Self {
        self.write("services.yaml", hosts);
        self.chaos(&["up", "services.yaml"]).expect_success("the hosts start");
        self
    }

    /// Plays a scenario, and returns its result once its exit code is as expected.
    #[track_caller]
    pub(super) fn play(&self, scenario: &str, exit_code: i32) -> Value {
        self.write("test.yaml", scenario);
        let output = self.chaos(&["run", "test.yaml", "--junit", "junit.xml", "--report", "report.html", "-o", "json"]);
        assert_eq!(output.status.code(), Some(exit_code), "{}{}", output.stdout, output.stderr);
        serde_json::from_str(&output.stdout).unwrap()
    }

    /// Starts `up --exec` with a long fault, and waits until that acts.
    pub(super) fn start_long_run(&self) -> Process {
        self.write(
            "test.yaml",
            &format!("{PROBES}\nsteps: [{{ fault: {{ services: [web], abort: {{}}, for: 5m }} }}]"),
        );
        let mut command =
            self.command(&["up", "services.yaml", "--exec", "starling chaos run test.yaml --report report.html"]);
        let mut up = Process::start(&mut command, "up", &self.files.path().join("up.log")).unwrap();
        wait_until(WAIT_TIMEOUT, "the fault acts", || !up.is_running() || up.log().contains("probe page   0.00%"));
        assert!(up.is_running());
        up
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        self.chaos(&["down"]);
    }
}

pub(super) fn signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
}

/// The texts of the output of a run that have a source with this name.
pub(super) fn output_of<'r>(result: &'r Value, name: &str) -> Vec<&'r str> {
    let notes = result["output"].as_array().unwrap().iter().filter(|note| note["name"] == name);
    notes.map(|note| note["text"].as_str().unwrap()).collect()
}
