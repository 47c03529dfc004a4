"""Prints what a user's balancer is offered, and where keys go, in seeded random histories."""

# ruff: noqa: T201

import random

from libevrpc import Endpoint
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.slots import SlotTable


class Printing(Balancer):
    def choose(self, ready, now_s):
        print(type(ready).__name__, *(state.endpoint.port for state in ready))
        return super().choose(ready, now_s)


def listed(rng, count, limits):
    endpoints = tuple(
        Endpoint(
            "127.73.0.1",
            port,
            weight=rng.choice([0, 0.3, 1, 1, 1, 4]),
            tags=tuple(rng.sample(["a", "b", "c", "d", "e", "evrpc-share=10"], 2)),
            limit=rng.choice(limits),
        )
        for port in rng.sample(range(1, count + 3), count)
    )
    owners = b"".join(rng.randrange(count).to_bytes(2, "little") for _ in range(64))
    return EndpointSet(endpoints, rng.choice([None, SlotTable(endpoints, owners)]))


def run(seed):
    rng = random.Random(seed)
    balancer = Printing(random.Random(seed), probe_by_calls=rng.random() < 0.5)
    balancer._prefer_tags_ = ("a", "b")[: rng.randrange(3)]
    if hasattr(balancer, "_spread_keys_evenly_"):  # In 0.5.0, the even order was a choice.
        balancer._spread_keys_evenly_()
    count, limits = rng.choice([1, 2, 5, 30]), rng.choice([[0], [0, 1], [1, 2]])
    running, picked = [], []
    for step in range(300):
        now_s, action = step / 100, rng.random()
        if step % 100 == 0:
            balancer._update_(servers := listed(rng, count, limits))
        some = rng.choice(servers.endpoints)
        if action < 0.03:
            balancer._set_aside_(some, now_s)
        elif action < 0.08:
            balancer._probed_(some, now_s, rng.random() < 0.7)
        elif action < 0.1:  # a broadcast ignores limits
            balancer._started_(some, now_s)
            running.append(some)
        elif action < 0.4 and running:
            balancer._finished_(running.pop(rng.randrange(len(running))), now_s, 0.001, True)
        else:
            key = rng.choice([None, b"hot", rng.randbytes(4)])
            endpoint = balancer._pick_(now_s, key, picked[: rng.choice([0, 0, 1, 2, 3])])
            print(seed, step, endpoint, balancer._limit_reached_().split()[-1:])
            if endpoint:
                balancer._started_(endpoint, now_s)
                running.append(endpoint)
                picked.insert(0, endpoint)


def main():
    for seed in range(100):
        run(seed)


if __name__ == "__main__":
    main()
