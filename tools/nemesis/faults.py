"""The faults, of which each episode has one. The player heals whatever a fault leaves behind."""

import signal
import time
from collections.abc import Callable
from random import Random

from measure.partitions.stage import name_of

from libevrpc.server.keys.slots import HUNG_S
from nemesis.callers import Callers
from nemesis.world import CENTERS, DATABASE, HEAL_S, SERVERS, World


class Scene:
    """What a fault acts on, with the steps that several faults share.

    Attributes:
        server: the one that the fault is about.
        leader, follower: two of the centers, as they were before the fault.
    """

    def __init__(self, world: World, callers: Callers, dice: Random) -> None:
        self.world = world
        self.dice = dice
        self.server = dice.choice(SERVERS)
        self._callers = callers
        self._leader_id = world.leader()
        self.leader = name_of(self._leader_id)
        self.follower = name_of(dice.choice(world.others(self._leader_id)))

    def pause(self, least_s: float, most_s: float) -> None:
        time.sleep(self.dice.uniform(least_s, most_s))

    def begin_hand_over(self) -> None:
        """Ask the server to stop, and return while its keys move."""
        self.world.programs[self.server].signal(signal.SIGTERM)
        self.pause(0, 0.1)

    def await_exit(self) -> None:
        self.world.programs[self.server].wait(HEAL_S)

    def call_former_owner(self, *, writes: bool) -> None:
        """Wait for the removal of the server, and from then on call it directly."""
        self._callers.suspects = addresses = self.world.addresses(self.server)
        self.world.await_removal(self.server, self._leader_id)
        self.pause(0.5, 1)  # The new owners change the lists.
        self._callers.former_methods = ["add", "read"] if writes else ["read"]
        self._callers.former_owners = addresses


FAULTS: dict[str, Callable[[Scene], None]] = {}
LOSSLESS: set[str] = set()
"""The faults that neither kill nor remove a server, so even unsaved values must survive them."""


def fault(function: Callable[[Scene], None]) -> None:
    FAULTS[function.__name__] = function


def lossless(function: Callable[[Scene], None]) -> None:
    fault(function)
    LOSSLESS.add(function.__name__)


# -- servers ------------------------------------------------------------------------------------


@lossless
def server_drained(scene: Scene) -> None:
    scene.world.steer("drain", scene.server)
    scene.pause(0, 1)
    scene.world.steer("resume", scene.server)


@lossless
def server_stopped(scene: Scene) -> None:
    scene.begin_hand_over()
    scene.await_exit()


@fault
def server_killed(scene: Scene) -> None:
    scene.world.crash(scene.server)
    scene.pause(0, 1)


@fault
def server_killed_in_hand_over(scene: Scene) -> None:
    scene.begin_hand_over()
    scene.world.crash(scene.server)


@fault
def all_servers_killed(scene: Scene) -> None:
    scene.world.crash(*SERVERS)


@fault
def server_paused(scene: Scene) -> None:
    """Thaw the server at about the time of its removal."""
    scene.world.freeze(scene.server)
    scene.pause(2.5, 4)


# -- former owners ------------------------------------------------------------------------------


@fault
def former_owner_read(scene: Scene) -> None:
    scene.world.network.cut(scene.server, *CENTERS)
    scene.call_former_owner(writes=False)
    scene.pause(1, 1.5)


@fault
def former_owner_written(scene: Scene) -> None:
    scene.world.network.cut(scene.server, *CENTERS)
    scene.call_former_owner(writes=True)
    scene.pause(1, 1.5)


@fault
def former_owner_thawed(scene: Scene) -> None:
    """Let calls wait in the sockets of a frozen server, where they race with its next map."""
    scene.world.freeze(scene.server)
    scene.call_former_owner(writes=scene.dice.random() < 0.5)
    scene.pause(0.5, 1)


@fault
def former_owner_thawed_without_centers(scene: Scene) -> None:
    scene.world.freeze(scene.server)
    scene.world.network.cut(scene.server, *CENTERS)
    scene.call_former_owner(writes=scene.dice.random() < 0.5)
    scene.world.revive(scene.server)
    scene.pause(1, 1.5)


@fault
def former_owner_commits_late(scene: Scene) -> None:
    """Hold back the server's statements, which TCP delivers after the keys have moved."""
    scene.world.network.cut(DATABASE, scene.server)
    scene.pause(0.2, 0.4)
    scene.world.network.cut(scene.server, *CENTERS)
    scene.call_former_owner(writes=True)


# -- the database -------------------------------------------------------------------------------


@lossless
def database_killed(scene: Scene) -> None:
    scene.world.crash(DATABASE)
    scene.pause(0, 2)


@lossless
def database_frozen(scene: Scene) -> None:
    scene.world.freeze(DATABASE)
    scene.pause(1, 4)


@lossless
def database_frozen_and_killed(scene: Scene) -> None:
    scene.world.freeze(DATABASE)
    scene.pause(0.3, 1)
    scene.world.crash(DATABASE)


@lossless
def database_killed_in_hand_over(scene: Scene) -> None:
    scene.begin_hand_over()
    scene.world.crash(DATABASE)
    scene.world.revive(DATABASE)
    scene.await_exit()


@lossless
def database_frozen_in_hand_over(scene: Scene) -> None:
    scene.begin_hand_over()
    scene.world.freeze(DATABASE)
    scene.pause(1, 3)
    scene.world.revive(DATABASE)
    scene.await_exit()


@fault
def database_frozen_and_server_killed(scene: Scene) -> None:
    """Let the last statements of a dead server race with those of its successors."""
    scene.world.freeze(DATABASE)
    scene.pause(0.3, 0.6)
    scene.world.crash(scene.server)
    scene.pause(0.5, 1.5)


@fault
def database_sessions_frozen(scene: Scene) -> None:
    """Let a server give up its statements, which run after those of its next connections."""
    scene.world.database.freeze_sessions(scene.world.network.hosts[scene.server])
    scene.pause(HUNG_S + 2, HUNG_S + 3)


@lossless
def database_cut_from_server(scene: Scene) -> None:
    scene.world.network.cut(DATABASE, scene.server)
    scene.pause(1, 4)


@lossless
def database_answers_lost(scene: Scene) -> None:
    """Let statements commit, and reset their connections in place of the answers."""
    scene.world.network.block(((DATABASE, each) for each in SERVERS), refuse=True)
    scene.pause(0.3, 1)


# -- centers ------------------------------------------------------------------------------------


@lossless
def leader_killed_in_hand_over(scene: Scene) -> None:
    scene.begin_hand_over()
    scene.world.crash(scene.leader)
    scene.await_exit()


@fault
def leader_and_server_in_minority(scene: Scene) -> None:
    majority = {*CENTERS, *SERVERS} - {scene.leader, scene.server}
    scene.world.network.cut(scene.leader, *majority)
    scene.world.network.cut(scene.server, *majority)
    scene.pause(5, 7)


@fault
def server_killed_without_quorum(scene: Scene) -> None:
    scene.world.freeze(scene.leader, scene.follower)
    scene.world.crash(scene.server)
    scene.world.revive(scene.server)
    scene.pause(1, 2)


@fault
def everything_killed(scene: Scene) -> None:
    scene.world.crash(DATABASE, *SERVERS, *CENTERS)
