"""Play one seed in processes and a folder of its own, and judge what they have written."""

import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from launch.process import Process, ServiceError

import libevrpc
from swarm.checks import check_history, check_log
from swarm.counter_checks import check_counters
from swarm.drawing import Setup
from swarm.history import Called, Violation, read_history
from swarm.stage import FOLDER_VARIABLE, prepare_folder

TREE = Path(libevrpc.__file__).resolve().parent.parent
"""The folder of the libevrpc that is tested. PYTHONPATH can name another checkout."""
TOOLS = Path(__file__).resolve().parent.parent
HANG_S = 150.0
"""How long a player may take beyond its seed's `seconds`."""


@dataclass(frozen=True, slots=True)
class Result:
    """Holds what a seed has shown."""

    setup: Setup
    folder: Path
    took_s: float
    calls: list[Called]
    violations: list[Violation]


def run(setup: Setup, folder: Path) -> Result:
    """Play a setup in an empty folder, which keeps its history and its logs. It is thread-safe."""
    began_s = time.monotonic()
    prepare_folder(folder, setup)
    failures = run_player(setup, folder)
    events = read_history(folder / "history")
    # Without the end of a history, the checks would report all work that was under way.
    check = check_counters if setup.counters else check_history
    violations = failures or check(setup, events)
    if failures:
        violations += [each for each in events if isinstance(each, Violation)]
    for log in sorted(folder.glob("*.log")):
        violations += check_log(log.name, log.read_text(errors="replace"))
    calls = [each for each in events if isinstance(each, Called)]
    return Result(setup, folder, time.monotonic() - began_s, calls, violations)


def run_player(setup: Setup, folder: Path) -> list[Violation]:
    """Run the player to its end; return a violation if it fails or hangs."""
    environment = {
        FOLDER_VARIABLE: str(folder),
        "LIBEVRPC_PURE": str(int(setup.pure)),
        "PYTHONFAULTHANDLER": "1",
        "PYTHONPATH": os.pathsep.join([str(TREE), str(TOOLS)]),
        "XDG_STATE_HOME": str(folder),
    }
    words = [sys.executable, "-P", "-m", "swarm.player"]
    player = Process(words, folder / "player.log", environment, piped=False).start()
    try:
        status = player.wait(setup.seconds + HANG_S)
    except ServiceError:
        player.signal(signal.SIGABRT)  # This writes the stacks of its threads to its log.
        player.wait()
        return [Violation("hang", "player.log has the stacks of the player's threads")]
    finally:
        player.kill()
    if status:
        last_line = player.log_tail().splitlines()[-1]
        return [Violation("player failed", f"status {status}: {last_line}")]
    return []
