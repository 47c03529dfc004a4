"""The protocol of Lars: its frames, and the client of an agent."""
