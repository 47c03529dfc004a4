"""The adapter of `zk://`, and its sessions at ZooKeeper."""
