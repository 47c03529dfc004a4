"""A seeded simulator of calls, in virtual time: `python -m center.traffic`.

The weights of the leader and the choices of the clients form one loop, so they are tested together.
The production `UsageMeter`, `SlotPlanner`, `Router`, balancers and ejection run against modelled
servers with queues. The same calls also go to a baseline with fixed weights and to one shared
queue. The model has no network, and no retries, since none of its errors would be retried.
"""
