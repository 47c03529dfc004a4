"""Collect and check what a center needs to start: options, files and environment."""

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from center.centers_list import CentersList, default_path, is_loopback, read_centers_list
from center.lookup import OWN_NAME_S, Pause, await_own_name, is_numeric
from center.runner import Runner
from center.serving.access import asks_for_certificates, check_rules
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.derived import tls_mode
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError
from libevrpc.net.resolver import Lookup
from libevrpc.server.probe_port import ProbePort


@dataclass(frozen=True, slots=True)
class CenterConfig:
    """The checked configuration of one center.

    Attributes:
        id: of the center, in `centers`.
        centers: the centers list.
        settings: see config/center.ini.
        folder: where the durable record is kept.
        new_cluster: vote although the disk is empty.
    """

    id: int
    centers: CentersList
    settings: CenterSettings
    folder: Path
    new_cluster: bool

    @property
    def warnings(self) -> tuple[str, ...]:
        """What works but may surprise, for the log."""
        return (*self.centers.warnings(), *xds_warnings(self.settings), *check_rules(self.settings))

    def runner(
        self, on_end: Callable[[], object] | None = None, pause: Pause | None = None
    ) -> Runner:
        """Create the center, once its name is in DNS; see `Runner`.

        Raises:
            ConfigError: its folder is in use, belongs to another center or cannot be written, or
                `probe_listen` cannot be used.
        """
        # This port opens first, so that a liveness probe does not end the wait for the name.
        probes = self._open_probes()
        try:
            listed = self.centers.center(self.id).host
            for host in {self.settings.peer_bind or listed, self.settings.client_bind or listed}:
                await_own_name([host], pause)
            with self.settings.located():
                return Runner(
                    self.id,
                    self.centers,
                    self.settings,
                    self.folder,
                    new_cluster=self.new_cluster,
                    on_end=on_end,
                    probes=probes,
                )
        except BaseException:
            if probes is not None:
                probes.close()
            raise

    def _open_probes(self) -> ProbePort | None:
        if not self.settings.probe_listen:
            return None
        with self.settings.located("probe_listen"):
            return ProbePort(self.settings.probe_listen)


def load_center(
    center_id: int | None = None,
    centers_list: str | Path | None = None,
    *,
    config: str | Path | None = None,
    new_cluster: bool = False,
    settings: Mapping[str, object] | None = None,
    pause: Pause | None = None,
) -> CenterConfig:
    """Load and check the configuration of a center; no port or folder is opened yet.

    Args:
        center_id: own id; None: that of the one line with an address of this machine.
        centers_list: None: ./centers_list, then /tmp/centers_list.
        config: an ini file.
        new_cluster: vote although the disk is empty.
        settings: keys of `CenterSettings`; they override environment and file.
        pause: used to wait until a line has an address of this machine; None: do not wait.

    Raises:
        ConfigError: an argument or a file is wrong.
    """
    number: object = center_id  # callers without a type checker may pass a text
    if number is not None and type(number) is not int:
        raise ConfigError(f"the id of a center must be an int, not {number!r}")
    loaded = load_settings(CenterSettings, config=config, arguments=settings)
    centers = read_centers_list(default_path() if centers_list is None else centers_list)
    own_id = center_id
    if own_id is None:
        hosts = [each.host for each in centers.centers]
        if pause is not None and not local_hosts(list(filter(is_numeric, hosts))):
            await_own_name(hosts, pause)
        local = local_hosts(hosts)
        own_id = centers.local_id(local.__contains__)
    centers.center(own_id)
    with loaded.located():
        check_security(centers, loaded)
    with loaded.located("register"):
        check_rules(loaded)
    return CenterConfig(own_id, centers, loaded, data_folder(loaded, own_id), new_cluster)


def data_folder(settings: CenterSettings, center_id: int) -> Path:
    """Return the folder for the record of a center: as configured, or in the user's state folder.

    It is absolute, since a program that contains a center may change its working folder.

    Raises:
        ConfigError: neither is known.
    """
    if settings.data_dir:
        return Path(settings.data_dir).absolute()
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    if not os.path.isabs(state):  # expanduser keeps the ~ if there is neither HOME nor a user
        raise ConfigError(
            f"no folder for the center's state: {state} is not absolute; set data_dir"
        )
    return Path(state) / "libevrpc" / f"center-{center_id}"


def check_security(centers: CentersList, settings: CenterSettings) -> None:
    """Check that no port is reachable from other machines without keys and a token.

    Raises:
        ConfigError: one is, and `security` is not none.
    """
    certified = (
        settings.tls_ca_file
        and tls_mode(settings) == "required"
        and settings.tls_client_cert in ("auto", "required")
    )
    if settings.security == "none" or (centers.keyed and (settings.token_file or certified)):
        return
    lacking = "and nothing protects the links: give the centers keys and set token_file"
    if centers.keyed:
        lacking = "and nothing protects the port for servers and clients: set token_file"
    elif settings.token_file:
        lacking = "and nothing protects the links between centers: give them keys"
    hint = f" {lacking}, or write security = none in [center] to allow that"
    for center in centers.centers:
        if not is_loopback(center.host):
            raise ConfigError(
                f"{centers.path}:{center.line}: {center.host} is beyond this machine,{hint}"
            )
    for key in ("peer_bind", "client_bind"):
        host = getattr(settings, key)
        if host and not is_loopback(host):
            raise ConfigError(f"{key} = {host}: reachable from other machines,{hint}")


def xds_warnings(settings: CenterSettings) -> list[str]:
    """Return what is amiss with the admission of xDS clients, which cannot send a token."""
    asks = asks_for_certificates(settings)
    if settings.xds and settings.token_file and not asks:
        return [
            "xds: gRPC's clients cannot send the token, and this center asks for no client"
            " certificate (tls_ca_file); only a proxy that adds the token gets them in"
        ]
    if settings.xds and asks and not (settings.token_file or settings.register):
        return [
            "xds: without token_file, the certificate of an xDS client also lets it register and"
            " withdraw servers; set register"
        ]
    return []


def local_hosts(hosts: Collection[str]) -> set[str]:
    """Return those of `hosts` that are an address of this machine, or a name of one.

    All names are resolved at the same time, so that the start is delayed once at most.
    """
    lookups = [Lookup(host) for host in hosts if not is_numeric(host)]
    for lookup in lookups:
        lookup.start()
    import psutil

    own = {
        address.address.partition("%")[0]
        for addresses in psutil.net_if_addrs().values()
        for address in addresses
    }
    found: dict[str, tuple[str, ...]] = {host: (host,) for host in hosts}
    found |= {lookup.host: lookup.wait(OWN_NAME_S) for lookup in lookups}
    return {
        host
        for host, addresses in found.items()
        if any(each in own or is_loopback(each) for each in addresses)
    }
