"""What is sent on connections: one folder per protocol, with an engine for each of its ends.

`engine` has their interface, `events` what they report, and `detection` lets them share a port.
"""
