"""A minimal service manager that keeps a program's listening sockets during restarts, like systemd's FileDescriptorStoreMax.

service_manager.py COMMAND...: SIGHUP restarts the program, SIGTERM stops it and exits.
"""

import os
import signal
import socket
import sys
import tempfile

MAX_SOCKETS = 64
FIRST = 3  # sd_listen_fds(3)
SIGNALS = {signal.SIGHUP, signal.SIGTERM, signal.SIGCHLD}
POLL_INTERVAL = 0.05  # seconds


def take(notices, kept):
    """Handles the pending FDSTORE and FDSTOREREMOVE notifications."""
    while True:
        try:
            text, sockets, _, _ = socket.recv_fds(notices, 4096, MAX_SOCKETS)
        except BlockingIOError:
            return
        for number in sockets:
            os.set_inheritable(number, False)
        fields = dict(line.split("=", 1) for line in text.decode().splitlines())
        name = fields.get("FDNAME")
        if "FDSTORE" in fields:
            kept.setdefault(name, []).extend(sockets)
        elif "FDSTOREREMOVE" in fields:
            for old in kept.pop(name, []):
                os.close(old)


def start(command, kept):
    """Starts the program with the stored sockets, and returns its process id."""
    child = os.fork()
    if child:
        return child
    # A shell makes its background jobs ignore SIGINT.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    sockets = [number for of_name in kept.values() for number in of_name]
    # Move the sockets to high numbers first, because their target numbers may be in use.
    high = [os.dup2(number, 200 + at) for at, number in enumerate(sockets)]
    for at, number in enumerate(high):
        os.dup2(number, FIRST + at, inheritable=True)
        os.close(number)
    if sockets:
        os.environ.update(LISTEN_FDS=str(len(sockets)), LISTEN_PID=str(os.getpid()))
    os.execvp(command[0], command)


def has_ended(child):
    return os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def main(command):
    path = os.path.join(tempfile.mkdtemp(), "notify")
    notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notices.bind(path)
    notices.setblocking(False)
    os.environ["NOTIFY_SOCKET"] = path
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    kept = {}
    while True:
        child = start(command, kept)
        # SIGCHLD also arrives if the program is paused or continues.
        while not (asked := signal.sigtimedwait(SIGNALS, POLL_INTERVAL)) or (asked.si_signo == signal.SIGCHLD and not has_ended(child)):
            take(notices, kept)
        asked = asked.si_signo
        if asked != signal.SIGCHLD:
            os.kill(child, signal.SIGINT if asked == signal.SIGHUP else signal.SIGTERM)
        while not has_ended(child):
            take(notices, kept)
            signal.sigtimedwait({signal.SIGCHLD}, POLL_INTERVAL)
        _, status = os.waitpid(child, 0)
        take(notices, kept)
        signal.sigtimedwait({signal.SIGCHLD}, 0)
        print("ended with", os.waitstatus_to_exitcode(status), flush=True)
        if asked != signal.SIGHUP:
            return


main(sys.argv[1:])
