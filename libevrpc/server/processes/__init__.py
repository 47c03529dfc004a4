"""A server's processes: forks, signals, and the parent of several children.

`ProcessGroup` (group.py, restart.py) supervises the children on the thread `libevrpc-processes`. A
`Launcher` starts them (fork_server.py, spawner.py), and libevrpc/cli/serving_processes.py chooses
which. fork_safety.py refuses a fork that would be wrong, and descriptors.py judges the open files
and connections for it. A parent that must drop what it has imported executes its command again
(parent_restart.py).

After a restart, parent and children can be of different releases, so their messages must stay
compatible.
"""
