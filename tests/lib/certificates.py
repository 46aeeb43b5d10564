"""Builds X.509 certificates, including ones that the openssl command refuses to create."""
import hmac
import os
import ssl
import subprocess
import tempfile
import time

DAY = 86400
# Encoded object identifiers.
COMMON_NAME, ORGANIZATION = b"\x55\x04\x03", b"\x55\x04\x0a"
BASIC_CONSTRAINTS, AUTHORITY_KEY, EXTENDED_USAGE = b"\x55\x1d\x13", b"\x55\x1d\x23", b"\x55\x1d\x25"
SERVER_AUTH, CLIENT_AUTH = bytes.fromhex("2b06010505070301"), bytes.fromhex("2b06010505070302")
ECDSA_SHA256, ED25519 = bytes.fromhex("2a8648ce3d040302"), bytes.fromhex("2b6570")


def der(tag, *parts):
    body = b"".join(parts)
    size = len(body).to_bytes(1 if len(body) < 256 else 2, "big")
    return bytes([tag]) + (size if len(body) < 128 else bytes([0x80 + len(size)]) + size) + body


def sequence(*parts):
    return der(0x30, *parts)


def subject(*common_names):
    fields = [(COMMON_NAME, name) for name in common_names] or [(ORGANIZATION, "example")]
    return sequence(
        *(der(0x31, sequence(der(6, kind), der(12, text.encode()))) for kind, text in fields)
    )


def extension(kind, value):
    return sequence(der(6, kind), der(4, value))


def usage(purpose):
    return extension(EXTENDED_USAGE, sequence(der(6, purpose)))


IS_CA = extension(BASIC_CONSTRAINTS, sequence(der(1, b"\xff")))


def openssl(*arguments):
    return subprocess.run(["openssl", *arguments], check=True, capture_output=True).stdout


def write(directory, data):
    """Returns the path of a new file."""
    with tempfile.NamedTemporaryFile(dir=directory, delete=False) as f:
        f.write(data.encode() if isinstance(data, str) else data)
    return f.name


class Key:
    """A P-256 key that issues certificates under a name."""

    algorithm, sign_flags, extensions = ECDSA_SHA256, ["-digest", "sha256"], []

    def __init__(self, directory, name="key", pem=None):
        self.directory, self.name = directory, subject(name)
        self.path = write(
            directory, pem or openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "group:P-256")
        )
        self.public = openssl("pkey", "-in", self.path, "-pubout", "-outform", "DER")

    def issue(self, key, name, extensions=(), valid=(-DAY, DAY)):
        """Returns a PEM certificate. `valid` is its period in seconds from now."""
        algorithm, extensions = sequence(der(6, self.algorithm)), [*self.extensions, *extensions]
        times = (
            der(0x17, time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + s)).encode())
            for s in valid
        )
        body = sequence(
            der(0xA0, der(2, b"\2")),
            der(2, b"\1" + os.urandom(8)),
            algorithm,
            self.name,
            sequence(*times),
            name,
            key.public,
            der(0xA3, sequence(*extensions)) if extensions else b"",
        )
        signature = openssl(
            "pkeyutl",
            "-sign",
            "-rawin",
            *self.sign_flags,
            "-inkey",
            self.path,
            "-in",
            write(self.directory, body)
        )
        return ssl.DER_cert_to_PEM_cert(sequence(body, algorithm, der(3, b"\0" + signature)))

    def self_signed(self):
        return self.issue(self, self.name, [IS_CA])


class TokenKey(Key):
    """The login key of a token; see src/net/rpc/login.h and src/net/tls/client_certificate.h."""

    algorithm, sign_flags = ED25519, []

    def __init__(self, directory, token):
        seed = hmac.digest(b"moonkeeper login key", token.split("@")[0].encode(), "sha256")
        pkcs8 = sequence(der(2, b"\0"), sequence(der(6, ED25519)), der(4, der(4, seed)))
        pem = ssl.DER_cert_to_PEM_cert(pkcs8).replace("CERTIFICATE", "PRIVATE KEY")
        super().__init__(directory, "moonkeeper user token", pem)
        self.extensions = [extension(AUTHORITY_KEY, sequence(der(0x80, self.public[-32:])))]


def client_context(certificate_path=None, key_path=None):
    """Returns a TLS context that presents a certificate and does not verify the server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if certificate_path:
        context.load_cert_chain(certificate_path, key_path)
    return context
