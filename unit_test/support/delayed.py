"""`DelayedLink`: a relay on real sockets that delays both directions of its connections."""

import asyncio
import contextlib
import socket
import struct
import threading

_RESET = struct.pack("ii", 1, 0)


class DelayedLink:
    """Passes bytes, ends and resets on after `delay_s`. One thread serves all connections."""

    def __init__(self, address, delay_s):
        host, _, port = address.rpartition(":")
        self._target = host, int(port)
        self._delay_s = delay_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._loop = asyncio.new_event_loop()
        self._main = self._loop.create_task(self._accept())
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._loop.call_soon_threadsafe(self._main.cancel)
        self._thread.join()

    def _run(self):
        with self._listener, contextlib.closing(self._loop):
            self._loop.run_until_complete(asyncio.wait([self._main]))

    async def _accept(self):
        async with asyncio.TaskGroup() as tasks:
            while True:
                near, _ = await self._loop.sock_accept(self._listener)
                tasks.create_task(self._connect(near))

    async def _connect(self, near):
        with near, socket.socket() as far:
            far.setblocking(False)
            try:
                await self._loop.sock_connect(far, self._target)
                async with asyncio.TaskGroup() as tasks:
                    for source, sink in ((near, far), (far, near)):
                        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        line = asyncio.Queue(256)
                        tasks.create_task(self._read(source, line))
                        tasks.create_task(self._write(line, sink))
            except* OSError:
                for each in (near, far):
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)

    async def _read(self, source, line):
        data = True
        while data:
            try:
                data = await self._loop.sock_recv(source, 2**18)
            except OSError:
                data = None
            await line.put((self._loop.time() + self._delay_s, data))

    async def _write(self, line, sink):
        while True:
            due_s, data = await line.get()
            await asyncio.sleep(due_s - self._loop.time())
            if data is None:
                raise ConnectionResetError
            if not data:
                sink.shutdown(socket.SHUT_WR)
                return
            await self._loop.sock_sendall(sink, data)
