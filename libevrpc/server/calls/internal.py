"""The service `evrpc.Internal`: heartbeats, cancellation, descriptions, and operators' commands."""

from collections.abc import Callable, Collection
from functools import partial
from typing import NoReturn, Protocol

from google.protobuf.descriptor import FileDescriptor, MethodDescriptor

from libevrpc.errors import ConfigError, Errno, RpcError, StatusCode
from libevrpc.gen import internal_pb2
from libevrpc.net.serial_thread import SerialThread
from libevrpc.protocols.events import Request
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE
from libevrpc.server.calls.authentication import PeerCredentials, admin_among
from libevrpc.server.services.methods import MethodEntry, MethodTable
from libevrpc.server.services.offers import DeclaredKeys, ObjectOffer, Offer
from libevrpc.server.services.services import service_entries

_COMMANDS_WAITING_MAX = 64
_INTERNAL_BYTES_MAX = 4096
"""Longest request of the internal service, whose messages hold numbers or a name."""

BlockingAnswer = Callable[[Callable[[object], None]], None]
"""What a handler returns if it must block: it is called with a function that sends the response,
or an RpcError, from any thread."""
Steer = Callable[[internal_pb2.SteerRequest, str], internal_pb2.SteerResponse]
"""Carries out the command of a named operator; see `Steering.steer`."""


class Connection(Protocol):
    """What the internal service needs of a session."""

    def describe_processes(self) -> internal_pb2.ProcessesResponse:
        """Return the processes of the server, as the peer can reach them."""


class Peer(Protocol):
    """The connection that an internal request has come on."""

    peer: str
    credentials: PeerCredentials

    @property
    def owner(self) -> Connection:
        """Its session."""

    def expect_heartbeats(self) -> None:
        """Note that it has sent a heartbeat."""

    def cancel(self, correlation_id: int, expired: bool) -> bool:
        """End its calls with this id, as `expired` or cancelled; return False if there are none."""

    def recall(self, correlation_ids: Collection[int]) -> None:
        """Refuse those of its calls with these ids that still wait for a worker."""

    def move(self, correlation_id: int, number: int) -> None:
        """Refuse one of its calls that waits while the process with this number is idle."""


def _ping(request: internal_pb2.PingRequest, peer: Peer) -> internal_pb2.PingResponse:
    """Answer a ping. Most heartbeats after the first one end in `Session.receive` instead."""
    peer.expect_heartbeats()
    return internal_pb2.PingResponse()


def _cancel(request: internal_pb2.CancelRequest, peer: Peer) -> internal_pb2.CancelResponse:
    found = peer.cancel(request.correlation_id, request.expired)
    return internal_pb2.CancelResponse(found=found)


def _recall(request: internal_pb2.RecallRequest, peer: Peer) -> internal_pb2.RecallResponse:
    peer.recall(set(request.correlation_ids))
    return internal_pb2.RecallResponse()


def _move(request: internal_pb2.MoveRequest, peer: Peer) -> internal_pb2.MoveResponse:
    peer.move(request.correlation_id, request.number)
    return internal_pb2.MoveResponse()


def _processes(request: object, peer: Peer) -> internal_pb2.ProcessesResponse:
    return peer.owner.describe_processes()


def internal_entries(
    offers_for: Callable[[tuple[str, ...]], dict[str, Offer]],
    not_ready: Callable[[], str],
    steer: Steer,
    admins: Collection[str],
    keys: Callable[[], DeclaredKeys] = dict,
    served: Callable[[], Collection[str]] = tuple,
) -> list[MethodEntry]:
    """Make the entries of the internal service.

    Args:
        offers_for: returns the services to describe to a caller with these identities.
        not_ready: returns why the server is not ready.
        steer: runs on the thread `libevrpc-commands`.
        admins: the setting.
        keys: returns the keys of the services.
        served: returns the names of all services.
    """
    commands = SerialThread("libevrpc-commands")

    def later(answer: Callable[[], object]) -> BlockingAnswer:
        def start(send: Callable[[object], None]) -> None:
            if not commands.run(lambda: send(answer()), _COMMANDS_WAITING_MAX):
                raise RpcError.from_errno(Errno.LIMIT, "too many commands wait")

        return start

    def describe(
        request: internal_pb2.DescribeRequest, peer: Peer
    ) -> internal_pb2.DescribeResponse | BlockingAnswer:
        names, wanted = peer.credentials.names, request.service
        offers = offers_for(names)
        if (found := _named(wanted, served())) and offers.keys().isdisjoint(found):
            caller = next(iter(names), "a caller without an identity")
            raise RpcError(StatusCode.PERMISSION_DENIED, f"{caller} may not call {wanted}")
        response = _describe(offers, keys(), wanted)
        response.not_ready = not_ready()
        if request.with_interfaces and any(each.typed for each in response.services):
            return later(partial(_with_interfaces, response, offers))
        return response

    def command(request: internal_pb2.SteerRequest, peer: Peer) -> BlockingAnswer:
        who = f"{_checked_admin(peer.credentials.names, admins)} at {peer.peer}"
        return later(partial(outcome_of, steer, request, who))

    descriptor = internal_pb2.DESCRIPTOR.services_by_name["Internal"]
    assert descriptor.full_name == INTERNAL_SERVICE
    handlers = {
        "Ping": _ping,
        "Cancel": _cancel,
        "Describe": describe,
        "Steer": command,
        "Recall": _recall,
        "Move": _move,
        "Processes": _processes,
    }
    entries = service_entries(descriptor, handlers, inline=True)
    for entry in entries:
        entry.internal = True
    return entries


def withhold_descriptions(methods: MethodTable) -> None:
    """Let a server that has not started refuse to describe its services."""

    def refuse(request: object, peer: Peer) -> NoReturn:
        text = "this server does not describe itself: add prpc to its setting wires"
        raise RpcError(StatusCode.PERMISSION_DENIED, text)

    methods.by_name[INTERNAL_SERVICE, "Describe"].handler = refuse


def outcome_of(
    steer: Steer, request: internal_pb2.SteerRequest, who: str
) -> internal_pb2.SteerResponse | RpcError:
    """Carry out a command; return the response, or the error to send in its place."""
    try:
        return steer(request, who)
    except RpcError as error:
        return error.with_traceback(None)
    except ConfigError as exc:
        return RpcError(StatusCode.INVALID_ARGUMENT, str(exc))


def _checked_admin(names: tuple[str, ...], admins: Collection[str]) -> str:
    """Return the caller's name that may send commands, or raise RpcError."""
    if name := admin_among(names, admins):
        return name
    how = "an identity is the name of a token (libevrpc keygen token FILE --name ops, added to the"
    how += " server's token_file) or of a client certificate"
    if not "".join(admins).strip():
        text = f"this server takes no commands: set admins = ops in its [server] settings; {how}"
    elif names:
        text = f"{names[0]} is not in this server's setting admins"
    else:
        text = f"the caller has no identity, and this server takes commands only of admins; {how}"
    raise RpcError(StatusCode.PERMISSION_DENIED, text)


def check_internal(request: Request) -> None:
    """Raise RpcError unless a request can be answered by the internal service, on the loop."""
    if not request.engine.features.heartbeats:
        raise RpcError.from_errno(Errno.NO_SERVICE, f"{INTERNAL_SERVICE} is for PRPC alone")
    if request.compress_type or request.streams is not None:
        text = f"{INTERNAL_SERVICE} takes no compressed requests and no streams"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)
    if len(request.payload) > _INTERNAL_BYTES_MAX:
        text = f"{INTERNAL_SERVICE} takes requests up to {_INTERNAL_BYTES_MAX} bytes"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)


def types_of(method: MethodDescriptor) -> tuple[str, str]:
    """Return the types of request and response as a .proto has them."""
    return (
        "stream " * method.client_streaming + method.input_type.full_name,
        "stream " * method.server_streaming + method.output_type.full_name,
    )


def whole_description(
    offers: dict[str, Offer], keys: DeclaredKeys, reveals: bool
) -> internal_pb2.DescribeResponse:
    """Return what an admin gets who asks for all interfaces; see `ObjectOffer` for `reveals`."""
    return _with_interfaces(_describe(offers, keys, ""), offers, reveals)


def _with_interfaces(
    response: internal_pb2.DescribeResponse, offers: dict[str, Offer], reveals: bool = False
) -> internal_pb2.DescribeResponse:
    for described in response.services:
        offer = offers[described.name]
        if isinstance(offer, ObjectOffer) and offer.interface:
            described.interface = offer.interface(reveals=reveals)
    return response


def _named(wanted: str, services: Collection[str]) -> list[str]:
    """Return the service with this full name, or else those with this short name."""
    if wanted in services:
        return [wanted]
    return [name for name in services if wanted == name.rpartition(".")[2]]


def _describe(
    offers: dict[str, Offer], keys: DeclaredKeys, wanted: str
) -> internal_pb2.DescribeResponse:
    names = _named(wanted, offers) if wanted else list(offers)
    if wanted and len(names) != 1:
        text = f"no service {wanted!r} here; services: {', '.join(offers) or 'none'}"
        raise RpcError.from_errno(Errno.NO_SERVICE, text)
    response = internal_pb2.DescribeResponse()
    files: dict[str, bytes] = {}
    for name in names:
        offer = offers[name]
        if isinstance(offer, ObjectOffer):
            response.services.append(offer.description)
            continue
        described = response.services.add(name=name)
        for each in offer.methods:
            request, result = types_of(each)
            described.methods.add(name=each.name, input_type=request, output_type=result)
        _add_file(offer.file, files)
    for described in response.services:
        if key := keys.get(described.name):
            described.key, described.spill = key.path, key.spill
    response.files.extend(files.values())
    return response


def _add_file(file: FileDescriptor, files: dict[str, bytes]) -> None:
    """Add a file behind the files that it imports."""
    if file.name in files:
        return
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

    for imported in file.dependencies:
        _add_file(imported, files)
    proto = FileDescriptorProto()
    file.CopyToProto(proto)
    files[file.name] = proto.SerializeToString()
