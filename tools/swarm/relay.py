"""Relay TCP connections to a server, with a delay, and stall or cut them."""

import asyncio
import ctypes
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

READ_BYTES = 2**20
HELD_READS_MAX = 32
"""Most reads under way in one direction. Beyond them, the sender meets TCP's back-pressure."""
SO_ATTACH_FILTER = 26
BPF_RETURN = 0x06

Piece = tuple[float, bytes]
"""The time at which some bytes are due, and those bytes. Empty bytes end a direction."""


def ignore_new_connections(listener: socket.socket) -> None:
    """Make the kernel drop the listener's packets, so that clients repeat their SYN later."""
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


class Relay:
    """Passes each connection on to the same port of another host. One asyncio loop."""

    def __init__(self, host: str, server_host: str, ports: Iterable[int], delay_s: float) -> None:
        self._addresses = [(host, port) for port in ports]
        self._server_host = server_host
        self._delay_s = delay_s
        self._listeners: list[socket.socket] = []
        self._dialing: set[socket.socket] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._flows = asyncio.Event()
        self._flows.set()

    def listen(self) -> None:
        """Open the ports."""
        for address in self._addresses:
            listener = socket.create_server(address)
            listener.setblocking(False)
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)
            self._listeners.append(listener)

    async def stop_listening(self) -> None:
        """Close the ports, and wait until each accepted connection has reached the server.

        Closing a port resets the connections in its queue, which would fail calls through no fault
        of the library. The queue is therefore shut and emptied first.
        """
        while self._listeners:
            with self._listeners.pop() as listener:
                asyncio.get_running_loop().remove_reader(listener)
                ignore_new_connections(listener)
                await asyncio.sleep(0.005)  # Handshakes that have begun end meanwhile.
                self._accept(listener)
        while self._dialing:
            await asyncio.sleep(0.005)

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """Hold back all bytes while the block runs."""
        self._flows.clear()
        try:
            yield
        finally:
            self._flows.set()

    def cut(self) -> None:
        """Close all connections, and drop the bytes that are under way."""
        for writer in self._writers:
            writer.transport.abort()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(BlockingIOError):
            while True:
                near, _ = listener.accept()
                self._dialing.add(near)
                task = asyncio.create_task(self._serve(near, listener.getsockname()[1]))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _serve(self, near: socket.socket, port: int) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(self._server_host, port)
        except OSError:
            near.close()
            return
        finally:
            self._dialing.remove(near)
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader, writer = await asyncio.open_connection(sock=near)
        self._writers |= {writer, far_writer}
        await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))
        self._writers -= {writer, far_writer}
        for each in writer, far_writer:
            each.close()
            with suppress(OSError):
                await each.wait_closed()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy one direction until it ends."""
        pieces: asyncio.Queue[Piece] = asyncio.Queue(HELD_READS_MAX)
        reading = asyncio.create_task(self._read(reader, pieces))
        with suppress(OSError):
            while True:
                due_s, data = await pieces.get()
                if (early_s := due_s - time.monotonic()) > 0:
                    await asyncio.sleep(early_s)
                await self._flows.wait()
                if not data or writer.is_closing():
                    break
                writer.write(data)
                await writer.drain()
            writer.write_eof()
        reading.cancel()

    async def _read(self, reader: asyncio.StreamReader, pieces: asyncio.Queue[Piece]) -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await pieces.put((time.monotonic() + self._delay_s, data))
        await pieces.put((time.monotonic() + self._delay_s, b""))
