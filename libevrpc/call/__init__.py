"""What both ends of a call share: streams, the interceptor chain, and the scope of a handler."""
