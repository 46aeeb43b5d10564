"""Parses a node's logfmt output into dictionaries."""
import re

PAIR = re.compile(r'([a-zA-Z0-9_.]+)=("(?:[^"\\]|\\.)*"|\S*)')


def parse(line):
    out = {}
    for key, value in PAIR.findall(line):
        if value.startswith('"'):
            value = value[1:-1].replace('\\"', '"').replace("\\\\", "\\")
        out[key] = value
    return out


def lines(node, msg=None):
    """Returns the node's log records across restarts, optionally filtered by message. Ignores an
    incomplete last line."""
    with open(node.log, encoding="utf-8", errors="replace") as f:
        text = f.read()
    parsed = (parse(line) for line in text.split("\n")[:-1])
    return [line for line in parsed if msg is None or line.get("msg") == msg]
