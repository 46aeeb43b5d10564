"""A minimal client for the gRPC API of etcd and of bundled:etcd, driven by etcd.proto.

Messages are dictionaries of integers, booleans, bytes, strings and enum names."""
import base64
import collections
import pathlib
import re

from etcd_gateway import Watch
from grpc_client import Channel, GrpcError, prefixed, varint

Field = collections.namedtuple("Field", "repeated type name number")
SCHEMA = (
    pathlib.Path(__file__).resolve().parents[2] / "src/script/protobuf/etcd.proto"
).read_text()


def blocks(keyword):
    return re.findall(rf"^{keyword} (\w+) {{(}}|.*?^}})", SCHEMA, re.M | re.S)


ENUMS = {
    name: re.findall(r"(\w+) =", body) for name, body in re.findall(r"enum (\w+) {([^}]*)", SCHEMA)
}
MESSAGES = {
    name: [
        Field(*parts, int(number))
        for *parts, number in re.findall(r"(repeated )?(\w+) (\w+) = (\d+)", body)
    ]
    for name, body in blocks("message")
}
PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb", "Health": "grpc.health.v1"}
# {name: (path, request type, response type)}. The methods of the health service are HealthCheck and HealthWatch.
METHODS = {
    (service if service == "Health" else "")
    + name: (f"/{PACKAGES.get(service, 'etcdserverpb')}.{service}/{name}", *types)
    for service, body in blocks("service")
    for name, *types in re.findall(
        r"rpc (\w+)\((?:stream )?(\w+)\) returns \((?:stream )?(\w+)", body
    )
}


def delimited(number, payload):
    return varint(number << 3 | 2) + varint(len(payload)) + payload


def encode_value(field, value):
    if field.type in MESSAGES:
        return delimited(field.number, encode(field.type, value))
    if field.type in ("bytes", "string"):
        return delimited(field.number, value if field.type == "bytes" else value.encode())
    number = ENUMS[field.type].index(value) if isinstance(value, str) else value
    return varint(field.number << 3) + varint(number % (1 << 64))


def encode(type_name, message):
    fields = {field.name: field for field in MESSAGES[type_name]}
    return b"".join(
        encode_value(fields[name], item)
        for name, value in message.items()
        for item in (value if fields[name].repeated else [value])
    )


def read_varint(data, at):
    number = shift = 0
    while data[at] & 0x80:
        number, shift, at = number | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return number | data[at] << shift, at + 1


def decode_value(kind, value):
    if kind in MESSAGES:
        return decode(kind, value)
    if kind in ENUMS:
        return ENUMS[kind][value]
    if kind == "int64":
        return value - (value >> 63 << 64)
    return {"bool": bool, "string": bytes.decode, "bytes": bytes, "uint64": int}[kind](value)


def decode(type_name, data):
    fields, message, at = {field.number: field for field in MESSAGES[type_name]}, {}, 0
    while at < len(data):
        tag, at = read_varint(data, at)
        value, at = read_varint(data, at)
        if tag & 7 == 2:
            value, at = data[at : at + value], at + value
        field = fields.get(tag >> 3)
        if field and field.repeated:
            message.setdefault(field.name, []).append(decode_value(field.type, value))
        elif field:
            message[field.name] = decode_value(field.type, value)
    assert at == len(data), "truncated message"
    return message


class Call:
    def __init__(self, client, method):
        path, self.input, self.output = METHODS[method]
        self.stream = client.channel.open(path, client.metadata)

    def send(self, end=False, **request):
        self.stream.write(prefixed(encode(self.input, request)), end)
        return self

    def receive(self):
        data = self.stream.receive()
        return None if data is None else decode(self.output, data)


class EtcdClient:
    """Options are passed to Channel."""

    def __init__(self, port, token=None, **options):
        self.channel = Channel(port, **options)
        self.metadata = {"token": token} if token else {}

    def close(self):
        self.channel.close()

    def open(self, method):
        return Call(self, method)

    def call(self, method, **request):
        """Returns the first response, or raises GrpcError."""
        return self.open(method).send(end=True, **request).receive()


# ---- the interface of the JSON gateway, for tests that run over both protocols ----

FROM_JSON = {"bytes": base64.b64decode, "int64": int, "uint64": int}
TO_JSON = {"bytes": lambda data: base64.b64encode(data).decode(), "int64": str, "uint64": str}
JSON_PATHS = {
    "kv/compaction": "Compact",
    "cluster/member/list": "MemberList",
    **{
        path.split(".")[-1].replace("/Lease", "/").lower(): name
        for name, (path, _, _) in METHODS.items()
    },
}
HTTP_STATUS = {3: 400, 5: 404, 7: 403, 8: 429, 9: 412, 11: 400, 12: 501, 14: 503, 16: 401}


def convert(kind, value, conversions):
    if isinstance(value, list):
        return [convert(kind, item, conversions) for item in value]
    if kind in MESSAGES:
        return {
            f.name: convert(f.type, value[f.name], conversions)
            for f in MESSAGES[kind]
            if f.name in value
        }
    return conversions[kind](value) if kind in conversions else value


class GrpcWatch(Watch):
    def __init__(self, client, request):
        self.call = client.open("Watch").send(
            create_request=convert("WatchCreateRequest", request, FROM_JSON)
        )
        self.created = self.next()

    def next(self):
        return convert("WatchResponse", self.call.receive(), TO_JSON)


class GrpcGateway(EtcdClient):
    def post(self, path, request):
        """Behaves like Gateway.post()."""
        method = JSON_PATHS[path]
        _, request_type, response_type = METHODS[method]
        try:
            response = self.call(method, **convert(request_type, request, FROM_JSON))
        except GrpcError as error:
            return HTTP_STATUS.get(error.code, 500), {
                "error": error.message,
                "message": error.message,
                "code": error.code,
            }
        response = convert(response_type, response, TO_JSON)
        return 200, {"result": response} if method == "LeaseKeepAlive" else response

    def begin(self, path, request):
        """Starts a call that waits. Returns functions that read its next message and that cancel it."""
        call = self.open(JSON_PATHS[path])
        call.send(end=True, **convert(call.input, request, FROM_JSON))
        return lambda: convert(call.output, call.receive(), TO_JSON), call.stream.cancel

    def watch(self, **request):
        return GrpcWatch(self, request)
