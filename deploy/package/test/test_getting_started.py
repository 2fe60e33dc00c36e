"""docs/getting-started.md with a package of the tested binary. test_source.py also runs its build commands."""

from first_mesh import follow_guide, repeat_commands


def token_of_another_mesh(starling, network):
    """Its trust domain is the default, like that of the guide's mesh."""
    ca = f"--dir={network.directory}/other"
    network.switch.run(starling, "ca", "init", ca, "--trust-domain=mesh.internal")
    network.switch.run(starling, "ca", "enroller", ca, "--name=x", "--service=x", f"--out={network.directory}/x")
    return network.switch.run(starling, "token", "create", ca, "--name=*", "--service=x", "--seed=127.0.0.1:1", "-o", "name").strip()


def test_commands_print_what_the_guide_shows_and_can_be_repeated(starling, network, packages):
    a = network.add("a")
    b = network.add("b")

    token = follow_guide(a, b, packages.current)
    repeat_commands(a, b, token, token_of_another_mesh(starling, network))
