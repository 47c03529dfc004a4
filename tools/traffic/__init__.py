"""A seeded simulator of calls, in virtual time: `python tools/traffic`.

The weights of the leader and the choices of the clients form one loop, so they are tested together.
The production `UsageMeter`, `SlotPlanner`, `Router`, balancers and ejection run against modelled
servers with the production `CallQueue`. The same calls also go to a baseline with fixed weights and
plain queues, and to one shared queue. The model has no network. It has no retries either, so a call
that a server refuses counts as failed, although a real client may repeat it elsewhere.
"""
