"""Control groups for machines, in version 2 or 1, whichever has the controllers on this host."""

import os
from pathlib import Path

from testnet import until

MOUNT = Path("/sys/fs/cgroup")
IS_V2 = (MOUNT / "cgroup.controllers").exists()
KUBELET_CONTROLLERS = ("cpu", "cpuset", "memory", "pids")


def unmet_requirement() -> str | None:
    available = (MOUNT / "cgroup.controllers").read_text().split() if IS_V2 else [tree.name for tree in MOUNT.glob("*")]
    if missing := [controller for controller in KUBELET_CONTROLLERS if controller not in available]:
        return f"the cgroup controllers {', '.join(missing)}"

    if not os.access(MOUNT if IS_V2 else MOUNT / "memory", os.W_OK):
        return f"write access to {MOUNT}"

    # Only the kernel's own root, which has no type, may have both processes and children with controllers.
    if (MOUNT / "cgroup.type").exists() and (MOUNT / "cgroup.procs").read_text():
        return "a cgroup namespace without processes in its root"
    return None


def create(name: str) -> list[Path]:
    """Creates a group in each hierarchy."""
    if IS_V2:
        # The group of this process cannot be the parent: a group with processes passes on no memory controller.
        enable_controllers(MOUNT)
        (MOUNT / name).mkdir()
        return [MOUNT / name]

    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        tree = MOUNT / controller.removeprefix("name=")
        if not controller or not tree.exists():
            continue

        group = tree / path.strip("/") / name
        group.mkdir()
        groups.append(group)
        if controller == "cpuset":
            for key in ("cpuset.cpus", "cpuset.mems"):
                (group / key).write_text((group.parent / key).read_text())
    return groups


def delegate(group: Path) -> None:
    """Lets a kubelet create groups below this one. In version 2, its processes must first move to a leaf, as under systemd."""
    if not IS_V2:
        return

    (group / "init").mkdir()
    for pid in (group / "cgroup.procs").read_text().split():
        (group / "init/cgroup.procs").write_text(pid)
    enable_controllers(group)


def enable_controllers(parent: Path) -> None:
    (parent / "cgroup.subtree_control").write_text(" ".join(f"+{controller}" for controller in KUBELET_CONTROLLERS))


def remove(group: Path) -> None:
    """Removes a group and those below it, once their processes have ended."""

    def remove_tree() -> bool:
        for path, _, _ in os.walk(group, topdown=False):
            os.rmdir(path)
        return not group.exists()

    until(f"{group} is empty", remove_tree, OSError, timeout=30)
