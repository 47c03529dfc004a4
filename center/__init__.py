"""One node of the center cluster: `python -m center`.

core/ decides, and runner.py executes its actions. One registration takes these steps:

1. The server's `Reporter` decides when and where to report (libevrpc/cluster/reporting.py).
2. The center checks a new registration against its rules (serving/reports.py, serving/access.py),
   and passes it to the node (mailbox.py). A repeated report skips the checks.
3. A follower forwards registrations to the leader at once, and repeated reports in batches.
4. The leader updates its `Member`, and schedules a new map if necessary (core/leading.py).
5. Another thread plans a `MapPatch` for the changed servers (core/planning.py). Reports become
   weights (core/weights.py), and weights become slots (core/tables.py), by core/assignment.py for
   small tables and by core/seats.py for large ones.
6. The leader sends the patch (core/publication.py). Each center applies it to its `MapState`, and
   appends it to its record (store.py).
7. After the commit, every center answers the clients of the changed services
   (serving/long_polls.py).
8. A client's `MapCache` accepts and stores the map if it is newer (libevrpc/cluster/mapcache.py),
   and the server becomes an `Endpoint` of its balancer.

Nothing on this path may use `MapRecord.payload` or `MapState.whole()`, which cost time in
proportion to the fleet. Clients must not delay the leader's pings either, so a center pauses its
answers while the node works (precedence.py), and rarely collects garbage (memory.py).
"""
