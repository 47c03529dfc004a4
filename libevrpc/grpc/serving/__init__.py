"""The servers that take the place of grpcio's."""
