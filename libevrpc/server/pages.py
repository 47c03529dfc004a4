"""The list of services that a server shows over HTTP. Programs import `MethodPage` from here."""

from collections.abc import Mapping

from libevrpc.config.server_settings import ServerSettings
from libevrpc.observe.oneline import counted
from libevrpc.protocols.http.pages import MethodPage
from libevrpc.server.calls.internal import types_of
from libevrpc.server.monitoring.statistics import ServerStatistics
from libevrpc.server.services.offers import ObjectOffer, Offer

__all__ = ["MethodPage", "services_text"]


def services_text(
    offers: Mapping[str, Offer], counts: ServerStatistics, settings: ServerSettings
) -> str:
    """Return each service with its methods' signatures and calls, then the measured times."""
    lines = [
        f"{counted(len(offers), 'service')}, {counted(counts.calls, 'call')},"
        f" {counts.in_flight} in flight, {counted(counts.connections, 'connection')}",
    ]
    if settings.processes > 1:
        lines.append(f"of one process out of {settings.processes}; ask each at its own port")
    shown = {f"{name}/{method}" for name in offers for method, _ in _signatures(offers[name])}
    called = {each.name: each.calls for each in counts.methods}
    for service in sorted(offers):
        rows = [
            (f"{method}{signature}", called.get(f"{service}/{method}", 0))
            for method, signature in _signatures(offers[service])
        ]
        width = max(len(signature) for signature, _ in rows)
        lines += ["", service]
        lines += [f"  {signature:<{width}}  {calls}" for signature, calls in rows]
    if counts.methods:
        lines += ["", f"workers: {settings.workers}, advised: {counts.advised_workers or '-'}"]
    for each in (each for each in counts.methods if each.name in shown):
        advice = "inline" if each.inline else f"workers {each.advised_workers or '-'}"
        lines.append(f"  {each.name}: CPU {_ms(each.cpu_s)}, wait {_ms(each.wait_s)}, {advice}")
    return "\n".join([*lines, ""])


def _ms(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1000.0:.3f} ms"


def _signatures(offer: Offer) -> list[tuple[str, str]]:
    if isinstance(offer, ObjectOffer):
        return [(name, each.signature) for name, each in offer.methods_by_name.items()]
    return [(each.name, "({}) -> {}".format(*types_of(each))) for each in offer.methods]
