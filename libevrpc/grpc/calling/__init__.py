"""The channels that take the place of grpcio's."""
