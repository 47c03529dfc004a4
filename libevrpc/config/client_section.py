"""The settings of a client together with its target."""

from dataclasses import dataclass

from libevrpc.config import rules
from libevrpc.config.client_settings import ClientSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSection(ClientSettings):
    """All of the section `[client]`.

    `ClientSettings` lacks the target, since programs write `RpcClient(target, **asdict(settings))`.
    """

    target: str = rules.setting(
        "",
        "where a client that is given no target finds its servers, such as `center://host:8899`."
        " The variable LIBEVRPC_TARGET sets it too",
    )
