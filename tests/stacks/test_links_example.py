"""examples/linked-meshes prints what its README says, without root, and leaves nothing behind."""

import shutil

from testnet import ROOT, Host

EXAMPLE = ROOT / "examples/linked-meshes"


def test_example_prints_what_its_readme_says(tmp_path, starling):
    expected = (EXAMPLE / "README.md").read_text().split("```text\n")[-1].split("```")[0]

    with Host("laptop", tmp_path, {"starling": starling}) as host:
        # The repository may be in a private directory.
        shutil.copytree(EXAMPLE, host.path("/run/example"))

        assert host.run("env", "TMPDIR=/dev/shm", "/run/example/run.sh", user="daemon") == expected
        assert not host.process_ids()
        assert not list(host.path("/dev/shm").iterdir())
