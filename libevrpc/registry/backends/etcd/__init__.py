"""The adapter of `etcd://`, and its requests to etcd's JSON gateway."""
