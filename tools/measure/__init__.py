"""Programs that measure centers and registries, and the trials that tests share with them."""
