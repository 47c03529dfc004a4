"""An HTTP proxy that serves CONNECT, and leads every tunnel to one address."""

import contextlib
import select
import socket
import socketserver
import threading


class _Tunnel(socketserver.StreamRequestHandler):
    rbufsize = 0

    def handle(self):
        proxy = self.server
        lines = list(iter(lambda: self.rfile.readline().decode().strip(), ""))
        headers = {k.lower(): v.strip() for k, _, v in (each.partition(":") for each in lines[1:])}
        proxy.requests.append((lines[0].split()[1], headers.get("proxy-authorization")))
        if proxy.refusal is not None:
            self.wfile.write(proxy.refusal)
            return
        with socket.create_connection(proxy.goal) as far, contextlib.suppress(OSError):
            self.wfile.write(proxy.greeting)
            others = {far: self.connection, self.connection: far}
            while data := (ready := select.select([*others], [], [])[0][0]).recv(65536):
                others[ready].sendall(data)


@contextlib.contextmanager
def connect_proxy(address):
    """Yield the proxy. `requests` has the authority and the credentials of each CONNECT.

    With a `refusal`, it sends those bytes and closes. Otherwise it sends `greeting` and relays.
    """
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Tunnel) as proxy:
        proxy.goal = tuple(address.rsplit(":", 1))
        proxy.address = "{}:{}".format(*proxy.server_address)
        proxy.requests, proxy.refusal = [], None
        proxy.greeting = b"HTTP/1.1 200 OK\r\nVia: test\r\n\r\n"
        thread = threading.Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
