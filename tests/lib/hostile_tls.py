"""Builds TLS handshakes that are cheap to send and expensive to receive."""
import os

from certificates import Key, client_context, der, extension, sequence, subject, write

X25519, FFDHE8192 = 29, 260
ALERT, HANDSHAKE = b"\x15", b"\x16"


def vector(length_bytes, body):
    return len(body).to_bytes(length_bytes, "big") + body


def hello_extension(kind, body):
    return kind.to_bytes(2, "big") + vector(2, body)


def records(message, size=16384):
    return b"".join(
        HANDSHAKE + b"\3\1" + vector(2, message[i : i + size]) for i in range(0, len(message), size)
    )


def client_hello(extra=b"", group=X25519, record_bytes=16384):
    """Returns the records of a TLS 1.3 ClientHello (RFC 8446, section 4.1.2) with extra extensions."""
    name = group.to_bytes(2, "big")
    share = os.urandom(32) if group == X25519 else (4).to_bytes(1024, "big")
    extensions = (
        hello_extension(43, vector(1, b"\3\4"))
        + hello_extension(10, vector(2, name))
        + hello_extension(13, vector(2, b"\4\3"))
        + hello_extension(51, vector(2, name + vector(2, share)))
    )
    body = (
        b"\3\3"
        + os.urandom(32)
        + b"\0"
        + vector(2, b"\x13\1")
        + b"\1\0"
        + vector(2, extensions + extra)
    )
    return records(b"\1" + vector(3, body), record_bytes)


def authorities(count):
    return hello_extension(47, vector(2, vector(2, sequence()) * count))


def responders(count):
    return hello_extension(
        5, b"\1" + vector(2, vector(2, der(0xA1, sequence())) * count) + vector(2, b"")
    )


def padding(size):
    return hello_extension(21, bytes(size))


# After these nine bytes, OpenSSL allocates the announced size of the message, or 16 KiB in recent releases.
UNFINISHED_HELLO = records(b"\1" + (131000).to_bytes(3, "big"))
REJECTED_HELLOS = {
    "authorities": client_hello(authorities(3500)),
    "responders": client_hello(responders(2500)),
    "size": client_hello(padding(40000)),
    "records": client_hello(padding(1000), record_bytes=1),
    "group": client_hello(group=FFDHE8192),
}


def context_with_names(directory, count, list_tag=0x30):
    """Returns a client context whose certificate has this many alternative names."""
    key, names = Key(directory), extension(b"\x55\x1d\x11", der(list_tag, der(0x82, b"a") * count))
    return client_context(write(directory, key.issue(key, subject("names"), [names])), key.path)
