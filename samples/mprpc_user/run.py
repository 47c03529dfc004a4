"""Start the callee, call it, stop it; exits 0 if every call was answered.

python samples/mprpc_user/run.py [--zookeeper HOST:PORT]

Without a ZooKeeper the caller gets the callee's address.
"""

import argparse
import contextlib
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Ends the program with this one, even after a kill. Only Linux has it.
WITH_US = ("setpriv", "--pdeathsig", "TERM") if shutil.which("setpriv") else ()


def answers(address: str) -> bool:
    """Return whether a server listens there."""
    host, _, port = address.rpartition(":")
    with contextlib.suppress(OSError, ValueError):
        socket.create_connection((host, int(port)), timeout=1.0).close()
        return True
    return False


def written(folder: str, port: int, registry: str) -> str:
    path = Path(folder) / "test.conf"
    path.write_text(
        "# made by run.py\n"
        "rpcserverip = 127.0.0.1\n"
        f"rpcserverport = {port}   # 0: any free one\n"
        f"{registry}\n"
    )
    return str(path)


def main() -> int:
    parser = argparse.ArgumentParser(description="run callee and caller")
    parser.add_argument(
        "--zookeeper", metavar="HOST:PORT", help="a running ZooKeeper; default: none"
    )
    zookeeper = parser.parse_args().zookeeper
    if zookeeper and not answers(zookeeper):
        sys.exit(f"run.py: no server listens at {zookeeper}")
    if zookeeper:
        host, _, port = zookeeper.rpartition(":")
        registry = f"zookeeperip = {host}\nzookeeperport = {port}"
    else:
        print("no --zookeeper is given: the caller gets the callee's address")
        registry = "registry = none"
    with tempfile.TemporaryDirectory() as folder:
        conf = written(folder, 0, registry)
        command = [*WITH_US, sys.executable, str(HERE / "callee.py"), "-i", conf]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as callee:
            try:
                assert callee.stdout is not None
                line = callee.stdout.readline()
                if not line.startswith("listening on "):
                    return callee.wait() or 1
                if not zookeeper:
                    registry = f"registry = {line.split()[-1]}"
                caller = [sys.executable, str(HERE / "caller.py"), "-i"]
                path = written(folder, 0, registry)
                return subprocess.run([*caller, path], check=False).returncode
            finally:
                callee.terminate()


if __name__ == "__main__":
    sys.exit(main())
