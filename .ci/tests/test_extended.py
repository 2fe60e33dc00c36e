"""Selection, order and resumption in .ci/extended. Most tests replace the list of checks by a few shell commands."""

import os
import re
import shutil
import signal
import subprocess
import sys

import pytest
from testnet import ROOT, attempt, run, until

# A check notes its start and its end, and runs the file of its name in between.
CHECKS = """
clusters=()
side_by_side=(web:one web:two slow)
background=(sim)
alone=(latency)
release_only=(slow)
prepare() { :; }
check() { echo "start $1" >>trace; [ ! -e "script-$1" ] || timeout --foreground 60 sh "script-$1" || return; echo "end $1" >>trace; }
inputs() { [ "$1" != sim ] || echo engine; }
affected_by() { case $1 in web) echo web ;; core) echo all ;; esac; }
"""
NIGHTLY = {"web:one", "web:two", "sim", "latency"}


class Checkout:
    def __init__(self, directory):
        self.directory = directory
        self.program = directory / ".ci/extended"

    def write(self, name, text=""):
        (self.directory / name).write_text(text)

    def trace(self):
        return (self.directory / "trace").read_text().splitlines()

    def run(self, *arguments, status=0):
        """Returns the names of the checks that have started."""
        self.write("trace")
        self.output = attempt(self.program, *arguments, env=os.environ | {"CI_STRICT": ""})
        assert self.output.returncode == status, self.output
        return {line.removeprefix("start ") for line in self.trace() if line.startswith("start")}

    def results(self):
        rows = (line.split("\t") for line in (self.directory / "target/ci/extended.tsv").read_text().splitlines())
        return {name: result for result, _, name in rows}


@pytest.fixture
def checkout(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    checkout = Checkout(tmp_path)
    checkout.write(".ci/checks.sh", CHECKS)
    checkout.write(".gitignore", "target\ntrace\nscript-*\n")
    checkout.write("engine")
    run("sh", "-ec", "git init -q; git add .; git -c user.name=test -c user.email=test@example.com commit -qm first", cwd=tmp_path)
    return checkout


def test_checks_overlap_except_those_that_need_the_machine(checkout):
    for name in ("web:one", "web:two", "sim"):
        checkout.write(f"script-{name}", "until [ $(grep -c start trace) -ge 3 ]; do sleep 0.05; done")

    assert checkout.run() == NIGHTLY
    assert checkout.trace()[-2:] == ["start latency", "end latency"]
    assert checkout.results() == dict.fromkeys(NIGHTLY, "passed")


def test_clusters_take_turns_beside_the_other_checks(checkout):
    checkout.write(".ci/checks.sh", CHECKS + "clusters=(cluster:one cluster:two)")
    checkout.write("script-cluster:one", "until grep -q 'end web:two' trace; do sleep 0.05; done; echo 'end cluster:one' >>trace; exit 1")
    checkout.run(status=1)

    expected = ["start cluster:one", "end cluster:one", "start cluster:two", "end cluster:two"]
    assert [line for line in checkout.trace() if "cluster" in line] == expected


def test_summary_ends_with_the_slowest_checks(checkout):
    checkout.write("script-latency", "sleep 3")
    checkout.run()

    seconds = [int(number) for number in re.findall(r"(\d+) s  ", checkout.output.stderr.split("The slowest")[1])]
    assert len(seconds) == len(NIGHTLY) and seconds == sorted(seconds, reverse=True) and seconds[0] >= 3


def test_failure_shows_its_output_and_resume_repeats_only_that_check(checkout):
    checkout.write("script-web:two", "echo the reason; exit 255")
    assert checkout.run(status=1) == NIGHTLY
    assert "the reason" in checkout.output.stdout and "failed: web:two" in checkout.output.stderr

    checkout.write("script-web:two")
    assert checkout.run("--resume") == {"web:two"}
    assert checkout.results() == dict.fromkeys(NIGHTLY, "kept") | {"web:two": "passed"}


@pytest.mark.parametrize(("file", "expected"), [("notes", set()), ("web", {"web:one", "web:two"}), ("core", NIGHTLY - {"sim"})])
def test_resume_repeats_the_checks_whose_inputs_have_changed(checkout, file, expected):
    checkout.run()
    checkout.write(file, "new")
    assert checkout.run("--resume") == expected
    assert checkout.run("--resume") == set()

    (checkout.directory / file).unlink()
    assert checkout.run("--resume") == expected


def test_resume_repeats_a_check_whose_inputs_changed_after_the_build(checkout):
    checkout.write("script-web:one", "echo changed >core")
    checkout.run()
    assert checkout.run("--resume") == NIGHTLY - {"sim"}


def test_ignored_check_is_not_kept(checkout):
    checkout.write("script-latency", "exit 77")
    checkout.run()
    assert checkout.run("--resume") == {"latency"}


def test_resume_after_ctrl_c_does_not_trust_the_run_before(checkout):
    checkout.run()
    checkout.write("engine", "changed")
    checkout.write("trace")
    for name in ("web:two", "sim"):
        checkout.write(f"script-{name}", "echo $$ >>pids; exec sleep 50")

    checkout.write("pids")
    pids = checkout.directory / "pids"
    interrupted = subprocess.Popen(["env", "--default-signal=INT", checkout.program, "--jobs", "1"], start_new_session=True)
    until("two checks run", lambda: len(pids.read_text().split()) == 2)
    assert "another run" in attempt(checkout.program).stderr

    os.killpg(interrupted.pid, signal.SIGINT)
    assert interrupted.wait() != 0
    until("their programs have ended", lambda: not any(os.path.exists(f"/proc/{pid}") for pid in pids.read_text().split()), timeout=40)

    for name in ("web:two", "sim"):
        checkout.write(f"script-{name}")
    assert checkout.run("--resume") == NIGHTLY - {"web:one"}


def test_deterministic_check_runs_again_if_it_is_named_or_its_inputs_change(checkout):
    checkout.run()
    assert checkout.run() == NIGHTLY - {"sim"}
    assert checkout.run("sim") == {"sim"}

    checkout.write("engine", "changed")
    assert checkout.run("--resume") == {"sim"}


@pytest.mark.parametrize(
    ("file", "expected"), [("notes", set()), ("web", {"web:one", "web:two"}), ("engine", {"sim"}), ("core", NIGHTLY - {"sim"})]
)
def test_since_selects_the_checks_of_changed_and_new_files(checkout, file, expected):
    checkout.write(file, "changed")
    assert checkout.run("--since", "HEAD") == expected


def test_check_for_releases_runs_only_on_request(checkout):
    assert checkout.run("--release") == NIGHTLY | {"slow"}
    assert checkout.run("slow", "web") == {"slow", "web:one", "web:two"}


@pytest.mark.parametrize("arguments", [["we"], ["web.*"], ["--since", "nothing"], ["--since"], ["--jobs", "0"], ["--fast"]])
def test_wrong_arguments_run_nothing(checkout, arguments):
    assert checkout.run(*arguments, status=2) == set()


def real(script):
    return attempt("bash", "-c", f"source .ci/common.sh; source .ci/checks.sh; {script}", cwd=ROOT)


def test_every_python_test_file_has_a_check():
    commands = real(""".ci/pytest() { echo .ci/pytest "$@"; }
        for name in "${clusters[@]}" "${side_by_side[@]}" "${alone[@]}"; do
          case $name in hosts:* | chaos:* | mass-failure | sequences | upgrade | dashboard | shuttle | rustdoc | fuzz) ;; *) check "$name" ;; esac
        done""")
    paths = re.findall(r"\.ci/pytest (\S+)", commands.stdout + (ROOT / ".ci/run").read_text())

    files = run("git", "ls-files", "*/test_*.py", cwd=ROOT).split()
    assert [file for file in files if not any(file == path or file.startswith(f"{path}/") for path in paths)] == []


def test_inputs_of_simulations_include_the_crates_that_they_use():
    assert {"tests/sim", "gossip/engine", "transport/proto", "Cargo.lock"} <= set(real("inputs sim:idle").stdout.split())
    assert "node/proxy" not in real("inputs sim:idle").stdout.split()


def test_unknown_file_affects_all_checks():
    assert real("affected_by transport/connection/src/drain.rs; affected_by new-file").stdout.split() == ["all", "all"]


def test_every_kubernetes_cluster_has_a_check():
    script = "from shared_cluster import CLUSTERS; print(*(f'kubernetes:{name}' for name in CLUSTERS))"
    clusters = run(sys.executable, "-B", "-c", script, cwd=ROOT / "deploy/kubernetes/test")
    assert sorted(run(ROOT / ".ci/extended", "--list", "kubernetes").split()) == sorted(clusters.split())
