"""A minimal MessagePack codec and MessagePack-RPC client for tests and benchmarks.

It is written from the specifications, independently of the C code, so it also checks that the
node conforms to them."""
import socket
import ssl
import struct

TIMEOUT = 30.0  # seconds


def pack(v):
    if v is None:
        return b"\xc0"
    if v is True:
        return b"\xc3"
    if v is False:
        return b"\xc2"
    if isinstance(v, int):
        if 0 <= v < 128:
            return bytes([v])
        if -32 <= v < 0:
            return struct.pack("b", v)
        return struct.pack(">Bq", 0xD3, v) if v < 2**63 else struct.pack(">BQ", 0xCF, v)
    if isinstance(v, float):
        return struct.pack(">Bd", 0xCB, v)
    if isinstance(v, str):
        b = v.encode()
        return (bytes([0xA0 | len(b)]) if len(b) < 32 else struct.pack(">BI", 0xDB, len(b))) + b
    if isinstance(v, bytes):
        return struct.pack(">BI", 0xC6, len(v)) + v
    if isinstance(v, (list, tuple)):
        return struct.pack(">BI", 0xDD, len(v)) + b"".join(pack(x) for x in v)
    if isinstance(v, dict):
        body = b"".join(pack(k) + pack(x) for k, x in v.items())
        return struct.pack(">BI", 0xDF, len(v)) + body
    raise TypeError(f"cannot pack {type(v).__name__}")


class Incomplete(Exception):
    """The data is truncated. The argument is a lower bound on the size of the value."""


class _Reader:
    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, n):
        if self.at + n > len(self.data):
            raise Incomplete(self.at + n)
        self.at += n
        return self.data[self.at - n : self.at]

    def number(self, fmt):
        return struct.unpack(">" + fmt, self.take(struct.calcsize(fmt)))[0]

    def array(self, n):
        return [self.value() for _ in range(n)]

    def map(self, n):
        return {self.value(): self.value() for _ in range(n)}

    def value(self):
        t = self.take(1)[0]
        if t < 0x80:
            return t
        if t >= 0xE0:
            return t - 256
        if t < 0x90:
            return self.map(t & 15)
        if t < 0xA0:
            return self.array(t & 15)
        if t < 0xC0:
            return self.take(t & 31).decode()
        fixed = {0xC0: None, 0xC2: False, 0xC3: True}
        if t in fixed:
            return fixed[t]
        numbers = {
            0xCA: "f",
            0xCB: "d",
            0xCC: "B",
            0xCD: "H",
            0xCE: "I",
            0xCF: "Q",
            0xD0: "b",
            0xD1: "h",
            0xD2: "i",
            0xD3: "q",
        }
        if t in numbers:
            return self.number(numbers[t])
        sized = {
            0xC4: "B",
            0xC5: "H",
            0xC6: "I",
            0xD9: "B",
            0xDA: "H",
            0xDB: "I",
            0xDC: "H",
            0xDD: "I",
            0xDE: "H",
            0xDF: "I",
        }
        if t not in sized:
            raise ValueError(f"unexpected type {t:#x}")
        n = self.number(sized[t])
        if t <= 0xC6:
            return self.take(n)
        if t <= 0xDB:
            return self.take(n).decode()
        return self.array(n) if t <= 0xDD else self.map(n)


def unpack_first(data):
    """Returns the first value and its size in bytes. Raises Incomplete if data is truncated."""
    r = _Reader(data)
    return r.value(), r.at


class RpcError(Exception):
    def __init__(self, error):
        self.code = error.get("code", "") if isinstance(error, dict) else str(error)
        self.message = error.get("message", "") if isinstance(error, dict) else str(error)
        super().__init__(f"{self.code}: {self.message}")


class Client:
    """An RPC connection that supports out-of-order replies. tls=True enables TLS without server
    verification; a (certificate, key) pair of paths also presents a client certificate."""

    def __init__(self, address, timeout=TIMEOUT, tls=False):
        if address.startswith("/"):
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.settimeout(timeout)
            try:
                self.sock.connect(address)
            except OSError:
                self.sock.close()
                raise
            tls = False
        else:
            host, port = address.rsplit(":", 1)
            self.sock = socket.create_connection((host, int(port)), timeout)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            if tls is not True:
                context.load_cert_chain(*tls)
            self.sock = context.wrap_socket(self.sock)
        self.buffer = b""
        self.msgid = 0
        self.replies = {}

    def send(self, method, *params):
        self.msgid += 1
        self.sock.sendall(pack([0, self.msgid, method, list(params)]))
        return self.msgid

    def fill_buffer(self, size):
        """Reads until the buffer has this size. Parsing after every read would take quadratic time."""
        buffer = bytearray(self.buffer)
        try:
            while len(buffer) < size:
                data = self.sock.recv(65536)
                if not data:
                    raise ConnectionError("the node closed the connection")
                buffer += data
        finally:
            self.buffer = bytes(buffer)

    def wait(self, msgid, timeout=TIMEOUT):
        self.sock.settimeout(timeout)
        while msgid not in self.replies:
            try:
                (kind, reply_id, error, result), used = unpack_first(self.buffer)
                self.buffer = self.buffer[used:]
                assert kind == 1
                self.replies[reply_id] = (error, result)
            except Incomplete as incomplete:
                self.fill_buffer(*incomplete.args)
        error, result = self.replies.pop(msgid)
        if error is not None:
            raise RpcError(error)
        return result

    def call(self, method, *params, timeout=TIMEOUT):
        return self.wait(self.send(method, *params), timeout)

    def close(self):
        self.sock.close()
