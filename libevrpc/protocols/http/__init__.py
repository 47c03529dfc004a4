"""HTTP/1.1: `server` answers calls and pages, `http1` reads and writes messages.

HTTP has no shortcut of its own. It keeps what it derives from a request line, a path or the headers
of a reply in a `Memo` (memo.py). Pages, methods and tokens can change, so each request looks them
up.
"""
