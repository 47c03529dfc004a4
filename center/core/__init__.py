"""The center's decisions: consensus, and which servers are registered.

`node.Node` takes events and the time and returns actions. It consists of

* `role`: whether the center looks for a leader, follows or leads, and how that changes;
  `message_handler`: the answer to each message of another center;
* `election`, `following` and `leading`: what it keeps in each of these roles;
* `lease` and `patience`: how long a leader may claim to lead, and how long others wait;
* `forwarding` and `members`: reports on their way to the leader, and the registered servers;
* `schedule`, `map_maker` and `publication`: when the next map is made, its making and its commit;
* `planning`, `weights` and `tables`: the servers' weights and slots;
* `admission` and `keyed_tables`: which servers may serve a declared key, and their slots;
* `map_state` and `map_patch`: a map, and the step to the next one;
* `persistent_state` and `record`: what is on disk; `served_map`: what clients get;
* `messages` and `codec`; `events`: the interface; `peers` and `diagnosis`: the other centers, and
  log lines about them.
"""
