"""Serf's RPC protocol for measurements: calls, and streams. Data of a stream gets its time at once and is decoded
later."""
import select
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import msgpack

Address = tuple[str, int]
# The longest wait for an answer, in seconds.
CALL_S = 30.0
HEADER_KEY = b"Error"
# An encrypted agent gives clients in another network namespace full access only with a token.
TOKEN = "bench"


def packed(command: str, body: dict | None = None, seq: int = 1) -> bytes:
    request = msgpack.packb({"Command": command, "Seq": seq}, use_bin_type=False)
    return request if body is None else request + msgpack.packb(body, use_bin_type=False)


def unpacker() -> msgpack.Unpacker:
    return msgpack.Unpacker(
        raw=False, strict_map_key=False, unicode_errors="surrogateescape", max_buffer_size=256 << 20
    )


class Caller:
    """One connection, one call at a time."""

    def __init__(self, address: Address, token: str = ""):
        self.socket = socket.create_connection(address, CALL_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.values = unpacker()
        self.call("handshake", {"Version": 1}, body=False)
        if token:
            self.call("auth", {"AuthKey": token}, body=False)

    def next(self) -> Any:
        while True:
            for value in self.values:
                return value
            data = self.socket.recv(1 << 18)
            if not data:
                raise ConnectionError("the agent ended the connection")
            self.values.feed(data)

    def header(self) -> None:
        error = self.next().get("Error")
        if error:
            raise RuntimeError(f"the agent answers: {error}")

    def call(self, command: str, request: dict | None = None, body: bool = True) -> Any:
        self.socket.sendall(packed(command, request))
        self.header()
        return self.next() if body else None

    def send_all(self, requests: list[bytes]) -> None:
        """Sends requests whose answers have no body, all at once. Returns when all are answered."""
        self.socket.sendall(b"".join(requests))
        for _ in requests:
            self.header()

    def load(self, request: bytes, seconds: float, depth: int = 64) -> int:
        """Sends `depth` equal requests at a time, and returns the number of answers. Decoding an answer would cost more
        than making it, so this only counts the key `Error`, which is once in the header of each answer."""
        end, answered, tail = time.perf_counter() + seconds, 0, b""
        while time.perf_counter() < end:
            self.socket.sendall(request * depth)
            wanted = answered + depth
            while answered < wanted:
                data = tail + self.socket.recv(1 << 20)
                if data == tail:
                    raise ConnectionError("the agent ended the connection")
                answered += data.count(HEADER_KEY)
                tail = data[1 - len(HEADER_KEY) :]
        return answered

    def close(self) -> None:
        self.socket.close()


class Listener:
    """One command whose answer is a stream of records."""

    def __init__(self, address: Address, command: str, request: dict):
        self.socket = socket.create_connection(address, CALL_S)
        self.chunks: list[tuple[float, bytes]] = []
        self.values = unpacker()
        self.sent = time.perf_counter()
        opening = packed("handshake", {"Version": 1}, 0) + packed("auth", {"AuthKey": TOKEN}, 0)
        self.socket.sendall(opening + packed(command, request))

    def records(self) -> Iterator[tuple[float, dict]]:
        """The records that have arrived since the last call. Every map that is not a header is a record."""
        chunks, self.chunks = self.chunks, []
        for at, data in chunks:
            self.values.feed(data)
            for value in self.values:
                if "Seq" not in value:
                    yield at, value
                elif value.get("Error"):
                    raise RuntimeError(f"the agent answers: {value['Error']}")

    def close(self) -> None:
        self.socket.close()


class Collector:
    """Reads all streams in one thread. The thread only reads, because its work competes with the measured agents."""

    def __init__(self) -> None:
        self.poll = select.epoll()
        self.listeners: dict[int, Listener] = {}
        self.last = 0.0
        threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        while True:
            for descriptor, _ in self.poll.poll():
                self.read(descriptor)

    def read(self, descriptor: int) -> None:
        listener = self.listeners.get(descriptor)
        try:
            data = listener.socket.recv(1 << 18) if listener else b""
        except OSError:
            data = b""
        if listener and data:
            self.last = time.perf_counter()
            listener.chunks.append((self.last, data))
        else:
            self.forget(descriptor)

    def forget(self, descriptor: int) -> None:
        self.listeners.pop(descriptor, None)
        try:
            self.poll.unregister(descriptor)
        except OSError:
            pass  # closed meanwhile

    def add(self, listener: Listener) -> Listener:
        descriptor = listener.socket.fileno()
        self.listeners[descriptor] = listener
        self.poll.register(descriptor, select.EPOLLIN)
        return listener

    def remove(self, listener: Listener) -> None:
        self.forget(listener.socket.fileno())
        listener.close()


COLLECTOR = Collector()
