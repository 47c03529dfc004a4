"""A server of several processes. Arguments: listen, and further settings as JSON.

Each line of the standard input is evaluated in the parent; its value is printed as JSON.
"""

import atexit
import json
import os
import signal
import sys
import threading
from pathlib import Path

from libevrpc import EvrpcError, RpcServer, logqueue
from libevrpc.server.processes.child import Parent


class Process:
    def pid(self):
        return os.getpid()

    def hold(self, folder, name="call"):
        """Leave a file named after this process and the call, then wait for the file `go`."""
        Path(folder, f"{os.getpid()}-{name}").touch()
        while not Path(folder, "go").exists():
            threading.Event().wait(0.01)
        return os.getpid()

    def weight(self):
        return server.settings.weight

    def stop(self):
        server.stop(0.0)

    def at_exit(self, path):
        atexit.register(Path(path).touch)

    def fork_and_terminate(self):
        pid = os.fork()
        if not pid:
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def runs():
    """Return True once `run` handles signals."""
    return "StopSignals" in repr(signal.getsignal(signal.SIGINT))


def evaluate():
    for line in open(0, closefd=False):  # noqa: SIM115 - sys.stdin's lock would break the exit
        try:
            value = eval(line)
        except EvrpcError as exc:
            value = f"{type(exc).__name__}: {exc}"
        sys.stdout.write(json.dumps(value) + "\n")
        sys.stdout.flush()


def send_and_freeze_when_ready(parent, *message, send=Parent.send):
    send(parent, *message)
    if message[0] == "ready":
        signal.raise_signal(signal.SIGSTOP)


if os.environ.get("FREEZE_WHEN_READY"):
    Parent.send = send_and_freeze_when_ready
logqueue.install()
server = RpcServer(sys.argv[1], **{"processes": 2, **json.loads(sys.argv[2])})
server.add_object(Process())
server.add_object(Process(), "Other")
sys.stdout.write("listening on ")  # buffered at the fork
server.start()
sys.stdout.write(f"{server.address}\n")
sys.stdout.flush()
threading.Thread(target=evaluate, daemon=True).start()
server.run()
