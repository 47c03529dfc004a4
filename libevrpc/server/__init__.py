"""The server: serves protobuf services and plain objects. ARCHITECTURE.md follows a call."""
