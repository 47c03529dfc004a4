"""What can happen to a drawn cluster. Each fault returns the names that may come first."""

from libevrpc import RpcError
from libevrpc.clock import monotonic_s
from unit_test.center.outages.cluster import (
    BLOCKER,
    BYSTANDER,
    KEYED,
    METHODS,
    RENDER_S,
    STRANGER,
    UNKNOWN,
    WORKERS,
    Blocking,
    Caller,
    Saving,
    Service,
)


def _some(cluster, items):
    """Return all items, or one."""
    return cluster.random.choice((list(items), [cluster.random.choice(items)]))


def _set(cluster, service, name, value):
    methods = _some(cluster, METHODS)
    for server in _some(cluster, service.servers):
        getattr(cluster.handlers[server.address], name).update(dict.fromkeys(methods, value))
    return {service.name}


def crash(cluster, service):
    for server in _some(cluster, service.servers):
        cluster.spawn(lambda server=server: cluster.crash(server))
    return {service.name}


def crash_loop(cluster, service):
    def run():
        server = service.servers[0]
        while True:
            cluster.crash(server)
            if cluster.over.wait(cluster.random.uniform(0.5, 4)):
                return
            server = cluster.serve(service, server.address)
            cluster.over.wait(cluster.random.uniform(2, 8))

    cluster.spawn(run)
    return {service.name}


def freeze(cluster, service):
    for server in _some(cluster, service.servers):
        cluster.freeze(server)
    return {service.name}


def lock(cluster, service):
    return _set(cluster, service, "locked", monotonic_s() + cluster.random.choice((12, 600)))


def slowness(cluster, service):
    return _set(cluster, service, "delay_s", cluster.random.choice((0.7, 1.2, 4)))


def exception(cluster, service):
    error = cluster.random.choice((KeyError, ConnectionRefusedError, TimeoutError))
    return _set(cluster, service, "raises", (error, cluster.random.choice((0.2, 0.5, 1))))


def lost_data(cluster, service):
    for server in service.servers:
        cluster.handlers[server.address].raises.update(dict.fromkeys(METHODS, (RpcError, 1)))
    callers = {each.caller for each in cluster.calls if each.service == service.name}
    return {service.name, *callers}  # No count shows who is wrong about the data.


def wrong_identity(cluster, service):
    if service.calls and cluster.random.random() < 0.5:
        for server in _some(cluster, service.servers):
            caller = Caller(cluster, service.name, cluster.nested_timeout_s, STRANGER)
            cluster.handlers[server.address].caller = caller
        return {service.name}
    traffic, name = (
        cluster.random.choice(cluster.traffic),
        cluster.random.choice((STRANGER, UNKNOWN)),
    )
    traffic.caller = cluster.new_client(name, traffic.caller.timeout_s)
    return {traffic.caller.name, "127.0.0.1 (client)"}  # The centers know an unknown one's host.


def short_timeout(cluster, service):
    def short_s(callee):
        return cluster.random.uniform(0.4, 0.9) * max(cluster.services[callee].usual_s.values())

    if service.calls and cluster.random.random() < 0.5:
        timeout_s = short_s(cluster.random.choice(list(service.calls)))
        for server in service.servers:
            cluster.handlers[server.address].caller.timeout_s = timeout_s
        return {service.name}
    traffic = cluster.random.choice(cluster.traffic)
    traffic.caller.timeout_s = short_s(traffic.service)
    traffic.rate *= cluster.random.choice((1, 3))  # It may retry.
    return {traffic.caller.name}


def spike(cluster, service):
    """A client asks for more than the workers can do. Its calls are long, so that few suffice."""
    rate = cluster.random.uniform(1.5, 3) * WORKERS * len(service.servers) / RENDER_S
    cluster.send(cluster.new_client("importer", 2), service.name, rate, ("render",))
    return {service.name, "importer (client)"}


def missing_service(cluster, service):
    if cluster.random.random() < 0.5:
        service.calls["Stokc"] = 1
    else:
        cluster.random.choice(cluster.traffic).service = "Stokc"
    return {"Stokc"}


def _add(cluster, name, calls=()):
    usual_s = dict.fromkeys(METHODS, 0.002)
    cluster.services[name] = Service(name, usual_s, True, dict.fromkeys(calls, 1), set(), 0, 0)
    return cluster.services[name]


def blocked_caller(cluster, service):
    """A caller of the service blocks its loop, which it shares with an idle or a busy service."""
    random, client = cluster.random, cluster.new_client("importer", 2)
    _add(cluster, BYSTANDER)
    server = cluster.serve(_add(cluster, BLOCKER, [service.name]), "", Blocking, [BYSTANDER])
    cluster.world.advance(2)
    cluster.send(client, BLOCKER, random.uniform(3, 7))
    if random.random() < 0.5:
        cluster.send(client, BYSTANDER, random.uniform(3, 7))
    cluster.world.advance(12)
    cluster.handlers[server.address].blocks_s = random.choice((0.6, 1.5, 3, 600))
    return {BLOCKER}


def failing_saves(cluster, service):
    """One server cannot save, perhaps while a further one joins and waits for its keys."""
    keyed = _add(cluster, KEYED)
    servers = [cluster.serve(keyed, "", Saving) for _ in range(cluster.random.randint(1, 2))]
    cluster.world.advance(3)
    cluster.send(cluster.new_client("importer", 2), KEYED, 5, ("write",))
    cluster.world.advance(6)
    handlers = cluster.handlers[servers[0].address]
    handlers.fails = True
    cluster.stack.callback(setattr, handlers, "fails", False)
    if cluster.random.random() < 0.5:
        cluster.serve(keyed, "", Saving)
    return {KEYED}


def rolling_restart(cluster, service):
    def run():
        for server in list(service.servers):
            if is_surge := len(service.servers) == 1 or cluster.random.random() < 0.5:
                cluster.serve(service)
                cluster.over.wait(2)
            cluster.stop(server)
            if not cluster.over.wait(cluster.random.uniform(0, 2)) and not is_surge:
                cluster.serve(service, server.address)
                cluster.over.wait(2)

    cluster.spawn(run)
    return set()


def more_traffic(cluster, service):
    cluster.random.choice(cluster.traffic).rate *= 2
    return set()


def nothing(cluster, service):
    return set()


FAULTS = (
    *(crash, crash_loop, freeze, lock, slowness, exception, lost_data),
    *(wrong_identity, short_timeout, spike, missing_service),
    *(rolling_restart, rolling_restart, more_traffic, nothing),
    *(blocked_caller, failing_saves),
)
