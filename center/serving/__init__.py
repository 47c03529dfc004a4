"""What a center answers at its port for servers and clients."""
