"""A minimal single-threaded gRPC client that can also send arbitrary HTTP/2 frames."""
import collections
import ctypes
import socket
import ssl
import struct
import urllib.parse

from certificates import client_context

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, _, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(
    10
)
END_STREAM, ACK, END_HEADERS = 1, 1, 4
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
INITIAL_WINDOW_SIZE = 4
DEFAULT_WINDOW, WINDOW_MAX, FRAME_MAX = 65535, (1 << 31) - 1, 16384


class GrpcError(Exception):
    def __init__(self, code, message):
        super().__init__(f"status {code}: {message}")
        self.code, self.message = code, message


def varint(number):
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes(out + bytes([number]))


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def prefixed(message):
    return struct.pack(">BI", 0, len(message)) + message


def header_block(path, metadata):
    """Encodes request headers as HPACK literals."""

    def literal(text):
        return (
            bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)
        ) + text.encode()

    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "127.0.0.1",
        "content-type": "application/grpc",
        "te": "trailers",
        **metadata,
    }
    return b"".join(b"\0" + literal(name) + literal(value) for name, value in fields.items())


class HeaderDecoder:
    """The HPACK decoder of libnghttp2."""

    library = ctypes.CDLL("libnghttp2.so.14")
    FINAL, EMIT = 1, 2

    class Field(ctypes.Structure):
        _fields_ = [
            ("name", ctypes.c_char_p),
            ("value", ctypes.c_char_p),
            ("sizes", ctypes.c_size_t * 2),
            ("flags", ctypes.c_uint8),
        ]

    def __init__(self):
        self.state = ctypes.c_void_p()
        self.library.nghttp2_hd_inflate_new(ctypes.byref(self.state))

    def __del__(self):
        self.library.nghttp2_hd_inflate_del(self.state)

    def decode(self, block):
        fields, field, flags = {}, self.Field(), ctypes.c_int()
        while not flags.value & self.FINAL:
            used = self.library.nghttp2_hd_inflate_hd2(
                self.state,
                ctypes.byref(field),
                ctypes.byref(flags),
                block,
                ctypes.c_size_t(len(block)),
                1,
            )
            assert used >= 0, "invalid header block"
            if flags.value & self.EMIT:
                fields[field.name.decode()] = field.value.decode()
            block = block[used:]
        self.library.nghttp2_hd_inflate_end_headers(self.state)
        return fields


class Stream:
    def __init__(self, channel, number):
        self.channel, self.number = channel, number
        self.headers, self.data, self.ended = {}, bytearray(), False

    def write(self, data, end=False):
        """Sends raw bytes within the flow-control windows."""
        channel, data = self.channel, memoryview(data)
        while not self.ended:
            size = max(
                0, min(len(data), FRAME_MAX, channel.windows[0], channel.windows[self.number])
            )
            if data and size == 0:
                channel.read_frame()
                continue
            channel.socket.sendall(
                frame(DATA, end and size == len(data), self.number, bytes(data[:size]))
            )
            for number in 0, self.number:
                channel.windows[number] -= size
            data = data[size:]
            if not data:
                break

    def receive(self):
        """Returns the next message, or None after the status OK. Raises any other status."""
        while len(self.data) < (end := 5 + int.from_bytes(self.data[1:5], "big")):
            if not self.ended:
                self.channel.read_frame()
            elif self.headers.get("grpc-status") == "0":
                return None
            else:
                raise GrpcError(
                    int(self.headers.get("grpc-status", 13)),
                    urllib.parse.unquote(self.headers.get("grpc-message", "stream reset")),
                )
        message = bytes(self.data[5:end])
        del self.data[:end]
        return message

    def cancel(self):
        self.channel.socket.sendall(frame(RST_STREAM, 0, self.number, struct.pack(">I", 8)))


class Channel:
    """One connection, which can receive 2 GiB. `window` is the receive window of each stream.
    `tls` is a boolean or a TLS context."""

    def __init__(self, port, tls=False, window=WINDOW_MAX, timeout=60, host="127.0.0.1"):
        self.socket = socket.create_connection((host, port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            context = tls if isinstance(tls, ssl.SSLContext) else client_context()
            context.set_alpn_protocols(["h2"])
            self.socket = context.wrap_socket(self.socket, server_hostname=host)
            assert self.socket.selected_alpn_protocol() == "h2"
        self.input, self.decoder = self.socket.makefile("rb"), HeaderDecoder()
        self.streams, self.next_number = {}, 1
        self.initial_window = DEFAULT_WINDOW
        self.windows = collections.defaultdict(lambda: self.initial_window, {0: DEFAULT_WINDOW})
        self.socket.sendall(PREFACE)
        self.set_window(window)
        self.extend_window(0, WINDOW_MAX - DEFAULT_WINDOW)

    def close(self):
        self.input.close()
        self.socket.close()

    def set_window(self, size):
        """Sets the initial receive window of all streams."""
        self.socket.sendall(frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, size)))

    def extend_window(self, number, size):
        self.socket.sendall(frame(WINDOW_UPDATE, 0, number, struct.pack(">I", size)))

    def open(self, path, metadata):
        stream = self.streams[self.next_number] = Stream(self, self.next_number)
        self.next_number += 2
        self.socket.sendall(
            frame(HEADERS, END_HEADERS, stream.number, header_block(path, metadata))
        )
        return stream

    def read(self, size):
        data = self.input.read(size)
        if len(data) < size:
            raise ConnectionError("the server closed the connection")
        return data

    def apply_settings(self, payload):
        initial = dict(struct.iter_unpack(">HI", payload)).get(
            INITIAL_WINDOW_SIZE, self.initial_window
        )
        for number in self.windows.keys() - {0}:
            self.windows[number] += initial - self.initial_window
        self.initial_window = initial

    def read_frame(self):
        head, flags, number = struct.unpack(">IBI", self.read(9))
        kind, payload = head & 0xFF, self.read(head >> 8)
        stream = self.streams.get(number)
        if kind == SETTINGS:
            self.apply_settings(payload)
        if kind in (SETTINGS, PING) and not flags & ACK:
            self.socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == WINDOW_UPDATE:
            self.windows[number] += int.from_bytes(payload, "big")
        elif kind == HEADERS:
            (stream.headers if stream else {}).update(self.decoder.decode(payload))
        elif kind == DATA and stream:
            stream.data += payload
        if stream and (kind == RST_STREAM or kind == HEADERS and flags & END_STREAM):
            self.streams.pop(number).ended = True
