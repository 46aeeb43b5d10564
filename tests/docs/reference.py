#!/usr/bin/env python3
"""Regenerates the API references: reference.py BINARY [--check]

Generated text is enclosed in "<!-- KIND: NAME -->" and "<!-- end -->". KIND selects the source:

    functions   a section of lua/moonkeeper/meta/moonkeeper.lua
    scenarios   a section of lua/moonkeeper/meta/test.lua
    topic       the output of `moonkeeper help NAME`
    commands    the commands and queries of a built-in state machine

A marker may be in any page of lua/reference/. Also generates the declarations of the events and of
moonkeeper.core for the Lua language server, and the signatures that `moonkeeper lint` checks.

With --check, fails if a page is out of date instead of rewriting it."""
import glob
import json
import os
import re
import subprocess
import sys
import textwrap

WIDTH = 100
ROOT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..")
PAGES = sorted(glob.glob("lua/reference/*.md", root_dir=ROOT))
DECLARATIONS = os.path.join(ROOT, "lua", "moonkeeper", "meta", "moonkeeper.lua")
TEST_DECLARATIONS = os.path.join(ROOT, "lua", "moonkeeper", "meta", "test.lua")
EVENTS = os.path.join(ROOT, "lua", "moonkeeper", "meta", "events.lua")
CORE = os.path.join(ROOT, "lua", "moonkeeper", "meta", "core.lua")
SIGNATURES = os.path.join(ROOT, "lua", "moonkeeper", "runtime", "lint", "signatures.lua")


def take_type(text):
    """Splits an annotation into its leading type and the remaining text."""
    depth, quoted = 0, False
    for i, c in enumerate(text):
        quoted ^= c == '"'
        depth += (c in "([{<") - (c in ")]}>")
        inside = depth > 0 or quoted or text[:i].endswith((":", "async"))
        if c in " ," and not inside:
            return text[:i], text[i:].strip()
    return text, ""


def is_optional(type_):
    """A question mark at the end of a function type belongs to its result."""
    return type_.endswith(("?", "|nil")) and not re.match(r"(async )?fun\(.*\): ", type_)


def sentence(words):
    """Joins comment lines into a capitalized sentence."""
    text = " ".join(words).strip()
    is_name = re.match(r"\w+:", text)
    return (text if is_name else text[:1].upper() + text[1:]) + (
        "" if not text or text[-1] in ".:?" else "."
    )


def code(text):
    return f"`{text}`"


def wrap(text, indent=""):
    """Wraps text without splitting code spans or starting a line with Markdown block syntax."""
    text = re.sub(r"`[^`]*`| (?=[-+*>#] |\d+[.)] )", lambda m: m[0].replace(" ", "\0"), text)
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    ).replace("\0", " ")


def item(name, detail, description):
    """Formats a list item. Unlike table rows, list items can be wrapped."""
    text = f"- {code(name)}" + (f" ({detail})" if detail else "")
    return wrap(text + (f": {sentence([description])}" if description else ""), "  ")


class Declaration:
    """The parsed comment and annotations of a Lua declaration."""

    def __init__(self, lines):
        self.words, self.params, self.returns, self.fields = [], {}, [], []
        self.name, self.is_async = None, False
        self.alias, self.values = (
            None,
            [],
        )  # The type of an alias, or its strings with their descriptions.
        for line in lines:
            if value := re.match(r'---\| "(\w+)" # (.*)', line):
                self.values.append(value.groups())
                continue
            annotation = re.match(r"---@(\w+)\s*(.*)", line)
            if not annotation:
                self.words.append(re.sub(r"^-+ ?", "", line))
                continue
            kind, rest = annotation.groups()
            if kind == "async":
                self.is_async = True
            elif kind == "alias":
                self.name, _, self.alias = rest.partition(" ")
            elif kind == "class":
                self.name = rest.split(":")[0].split()[0]
                parent = rest.partition(": ")[2]
                self.parent = (
                    parent if parent != "mk.Options" else None
                )  # mk.Options adds no fields.
            elif kind == "field":
                name, rest = rest.split(" ", 1)
                self.fields.append((name, *take_type(rest)))
            elif kind == "param":
                name, rest = rest.split(" ", 1)
                self.params[name] = take_type(rest)
            elif kind == "return":
                self.returns.append(rest)

    def function(self, signature, with_types):
        """Formats a function as a list item. with_types adds the parameters' types, except for primitive ones."""
        name, arguments = re.match(r"function ([\w.:]+)\((.*)\) end", signature).groups()
        if ":" in name:
            owner, method = name.split(":")
            variables = {"Cluster": "c", "Attempt": "run"}  # as in the examples
            name = variables.get(owner, owner[0].lower() + owner[1:]) + ":" + method
        given = [
            a + "?" * is_optional(self.params.get(a, ("", ""))[0])
            for a in arguments.split(", ")
            if a
        ]
        returned = ", ".join(self.results())
        text = f"- **`{name}({', '.join(given)})`**" + (f" → {code(returned)}" if returned else "")
        text += " *async*" if self.is_async else ""
        notes = [sentence(self.words)] if self.words else []
        for parameter, (type_, words) in self.params.items():
            detail = f" ({code(type_)})" if with_types and re.search(r'[{"]|\bt\.', type_) else ""
            # The reference explains t.NodeId once, because most methods take one.
            if words or (detail and not type_.startswith("t.NodeId")):
                notes.append(sentence([code(parameter) + detail + (f": {words}" if words else "")]))
        paragraphs = notes if with_types else [" ".join(notes)]
        return "<br>\n".join(
            [text, *(wrap("  " + paragraph, "  ") for paragraph in paragraphs if paragraph)]
        )

    def results(self):
        return [name for annotation in self.returns for name in self.returned(annotation)]

    @staticmethod
    def returned(rest):
        """Returns the names in a @return annotation, or the types of unnamed values."""
        names = []
        while rest:
            type_, rest = take_type(rest)
            name, comma, after = rest.partition(",")
            word = name.split()[0] if name.strip() and not name.startswith("#") else type_
            names.append(word)
            rest = after.strip() if comma and " " not in name.strip() else ""
        return names

    def field_list(self):
        """Formats a class and its fields."""
        rows = [item(name, code(type_), words) for name, type_, words in self.fields]
        parent = f" (extends `{self.parent}`)" if self.parent else ""
        description = ". " + sentence(self.words) if self.words else ""
        return "\n".join([wrap(f"**`{self.name}`**{parent}{description}"), "", *rows])

    def value_list(self):
        """Formats an alias."""
        title = f"**`{self.name}`**" + (f" ({code(self.alias)})" if self.alias else "")
        description = ". " + sentence(self.words) if self.words else ""
        rows = [item(f'"{value}"', "", words) for value, words in self.values]
        return "\n".join([wrap(title + description), "", *rows]).rstrip()


def sections(path, with_types=False):
    """Returns the formatted functions and classes of each section, keyed by title. with_types adds the aliases
    and the types of parameters."""
    found, comment, functions, classes = {}, [], [], []
    with open(path) as f:
        for line in f.read().splitlines():
            title = re.match(r"-- (.+?) -{20,}$", line)
            if title:
                functions, classes, comment = [], [], []
                found[title[1]] = (functions, classes)
            elif line.startswith("--"):
                comment.append(line)
            else:
                declaration = Declaration(comment)
                if line.startswith("function "):
                    functions.append(declaration.function(line, with_types))
                if declaration.fields:
                    classes.append(declaration.field_list())
                elif with_types and declaration.alias is not None:
                    classes.append(declaration.value_list())
                comment = []
    return found


def topic_rows(binary, name):
    return json.loads(
        subprocess.run(
            [binary, "help", name, "-o", "json"], check=True, stdout=subprocess.PIPE
        ).stdout
    )


def topic(binary, name):
    return "\n".join(item(*row) for row in topic_rows(binary, name))


def event_table(binary):
    lines = ["| Event | Fields | Description |", "|---|---|---|"]
    for name, fields, text in topic_rows(binary, "hook-events"):
        label = code(name.removesuffix(" *")) + (" (state)" if name.endswith("*") else "")
        fields = ", ".join(code(field) for field in fields.split(", "))
        lines.append(f"| {label} | {fields} | {sentence([text])} |")
    return "\n".join(lines)


def parse_api(source, method_prefix="mk."):
    """Returns the declarations of classes by name, and (parameter names, declaration) of functions by path."""
    classes, functions = {}, {}
    for comment, line in re.findall(r"((?:^--.*\n)+)(.*)", source, re.MULTILINE):
        declaration = Declaration(comment.splitlines())
        if function := re.match(r"function ([\w.:]+)\((.*)\) end", line):
            functions[method_prefix * (":" in function[1]) + function[1]] = (
                function[2].split(", "),
                declaration,
            )
        elif declaration.name:
            classes[declaration.name] = declaration
    return classes, functions


def fields_of(type_, classes):
    """Returns the types of the fields of a record or class by name, including inherited ones."""
    if type_.startswith("{"):
        return {
            field[1]: take_type(type_[field.end() :])[0] for field in re.finditer(r"(\w+): ", type_)
        }
    declared = classes[type_.rstrip("?")]
    inherited = fields_of(declared.parent, classes) if declared.parent else {}
    return inherited | {name: field_type for name, field_type, _ in declared.fields}


def event_class(event):
    return "mk." + event.title().replace("_", "") + "Event"


def event_declarations(events, classes):
    """Returns meta/events.lua. A class that is declared by hand is only compared with the event's fields."""
    lines = [
        "---@meta",
        "-- Generated by `./do reference` from src/script/hooks/event_kinds.c. Do not edit.",
        "",
        "---@alias mk.EventName",
        *(f'---| "{name}"' for name in events),
        "---| mk.CustomEventName",
        "",
        '---@alias (partial) mk.CustomEventName "app.event"',
    ]
    for name, (fields, description) in events.items():
        if declared := classes.get(event_class(name)):
            if {field[0] for field in declared.fields} != set(re.findall(r"\w+", fields)):
                sys.exit(f"{event_class(name)} does not have the fields in event_kinds.c: {fields}")
            continue
        lines += [
            "",
            *("-- " + line for line in wrap(sentence([description])).splitlines()),
            f"---@class {event_class(name)}: mk.Event",
            *("---@field " + field.replace(":", "") for field in fields.split(", ")),
        ]
    return "\n".join(lines) + "\n"


def core_bindings():
    """Yields (name, file, comment) of each Lua C function whose comment starts with its Lua signature."""
    paths = {
        *glob.glob("src/script/api/*.[ch]", root_dir=ROOT),
        "src/script/sandbox/modules.c",
        "src/script/tasks/ending.h",
    }
    for path in paths - {"src/script/api/protobuf.c"}:  # This is a separate module.
        pattern = r"^/\* (([a-z][\w.]*)\((?:(?!\*/).)*) \*/\n(?:static )?int \w+\(lua_State \*L\)"
        for comment, name in re.findall(
            pattern, read(os.path.join(ROOT, path)), re.DOTALL | re.MULTILINE
        ):
            yield name, path, re.sub(
                r" ?Stack: \[.*?\]\.", "", " ".join(re.sub(r"\n \*", "", comment).split())
            )


def core_declarations():
    """Returns meta/core.lua."""
    bindings = sorted(core_bindings())
    lines = [
        "---@meta moonkeeper.core",
        "-- Generated by `./do reference` from the comments of the bindings. Do not edit.",
        "-- This module is private to moonkeeper's own Lua code, and may change in any release.",
        "",
        "local core = {}",
        "",
        "---@type lightuserdata",
        "core.null = nil",
        "core.CLEANUPS_MAX = 0",
        'core.COMMANDS_PREFIX = ""',
        *(
            f"core.{table} = {{}}"
            for table in sorted({n.split(".")[0] for n, _, _ in bindings if "." in n})
        ),
    ]
    for name, path, comment in bindings:
        lines += [
            "",
            *("-- " + line for line in wrap(f"{comment} ({path})").splitlines()),
            "---@return any ...",
            f"function core.{name}(...) end",
        ]
    return "\n".join([*lines, "", "return core"]) + "\n"


def with_event_overloads(source, events):
    """Gives mk.on one @overload per event."""
    overloads = "".join(
        f'---@overload fun(event: "{name}", fn: (async fun(ev: {event_class(name)}): ...), '
        "opts: mk.HookOptions?): mk.Hook\n"
        for name in events
    )
    return re.sub(
        r"(?:^---@overload .*\n)*(?=^function mk\.on\()",
        overloads,
        source,
        count=1,
        flags=re.MULTILINE,
    )


def with_error_codes(source, rows):
    codes = (
        "|".join(f'"{row[0]}"' for row in rows)
        + "|string A state machine can have codes of its own."
    )
    return re.sub(r"(@class mk.Error\n---@field code ).*", lambda match: match[1] + codes, source)


def signatures(classes, functions, events):
    """Returns lint/signatures.lua."""
    objects = {path.split(":")[0] for path in functions if ":" in path}
    views = "mk.Info", "mk.Status"

    def table(items):
        return "{ " + ", ".join(items) + " }" if items else "{}"

    def strings(names):
        return table([f'"{name}"' for name in names])

    def value(type_):
        return table([f'class = "{type_.rstrip("?")}"'] * (type_.rstrip("?") in objects))

    def option(name, type_):
        is_enumeration = re.fullmatch(r'("\w+"\|?)+(nil)?\??', type_)
        return f"{name} = " + (table(re.findall(r'"\w+"', type_)) if is_enumeration else "true")

    def event_fields(name):
        own = [re.match(r"\w+", field)[0] for field in events[name][0].split(", ")]
        return f"{name} = " + strings([*own, *fields_of("mk.Event", classes)])

    lines = [
        "-- Generated by `./do reference` from meta/moonkeeper.lua and event_kinds.c. Do not edit.",
        "-- runtime/lint.lua describes the entries.",
        "return {",
    ]
    for path, (parameters, declaration) in functions.items():
        facts = [] if "..." in parameters else [f"arity = {len(parameters)}"]
        for position, name in enumerate(parameters, 1):
            type_ = declaration.params.get(name, ("",))[0]
            arguments = [value(argument) for argument in re.findall(r"\w+: ([^,)]+)", type_)]
            if type_ == "mk.EventName":
                facts.append(f"event = {position}")
                facts.append(f"event_fields = {table([event_fields(name) for name in events])}")
            elif type_.endswith("): mk.RouteResponse"):
                facts.append(f"response_fields = {strings(fields_of('mk.RouteResponse', classes))}")
            elif name in ("opts", "actions", "report"):
                facts.append(
                    f"options = {{ [{position}] = {table([option(*f) for f in fields_of(type_, classes).items()])} }}"
                )
            elif "fun(" in type_ and set(arguments) - {"{}"}:
                facts.append(f"callbacks = {{ [{position}] = {table(arguments)} }}")
        result = take_type(declaration.returns[0])[0] if declaration.returns else ""
        if value(result) != "{}":
            facts.append(f"result = {value(result)}")
        elif result.startswith(("mk.HttpResponse", "mk.RunResult", "{code: ")) or result in views:
            facts.append(f"result_fields = {strings(fields_of(result, classes))}")
        if declaration.is_async:
            facts.append("is_async = true")
        lines.append(
            textwrap.fill(
                f'  ["{path}"] = {table(facts)},'.replace(" = ", "\0=\0"),
                WIDTH,
                subsequent_indent="    ",
            ).replace("\0", " ")
        )
    return "\n".join(lines) + "\n}\n"


def read(path):
    with open(path) as f:
        return f.read()


def commands(name):
    """Documents a state machine's apply and query tables from the comments on their functions."""
    with open(os.path.join(ROOT, "lua", "moonkeeper", "machines", name + ".sm.lua")) as f:
        source = f.read()
    lines = []
    for kind, names in re.findall(
        r"^  (apply|query) = \{(.*?)\},$", source, re.DOTALL | re.MULTILINE
    ):
        for command, function in re.findall(r"(\w+) = (\w+)", names):
            about = re.search(
                rf"((?:^--[^\n]*\n)*)^local function {function}\(.*?^end",
                source,
                re.DOTALL | re.MULTILINE,
            )
            words = " ".join(re.sub("^-- ?", "", line) for line in about[1].splitlines())
            if command == "wake":
                continue  # Only the leader proposes this command.
            arguments = re.search(r'only\(args, "([^"]*)"', about[0])
            given = re.match(r"\{.*? \}((, | or )\{.*? \})*:? ?", words) if arguments else None
            detail = ", ".join(map(code, arguments[1].split())) if arguments else ""
            if kind == "query":
                detail = f"query; {detail}" if detail else "query"
            lines.append(item(command, detail, words[given.end() if given else 0 :]))
    return "\n".join(lines)


def main():
    binary = os.path.abspath(sys.argv[1])
    declared = {
        "functions": sections(DECLARATIONS),
        "scenarios": sections(TEST_DECLARATIONS, with_types=True),
    }
    used = set()

    def fill(match):
        kind, name = match[1], match[2]
        if (kind, name) == ("topic", "hook-events"):
            text = event_table(binary)
        elif kind == "topic":
            text = topic(binary, name)
        elif kind == "commands":
            text = commands(name)
        else:
            functions, classes = declared[kind][name]
            used.add((kind, name))
            text = "\n\n".join(["\n".join(functions)] * bool(functions) + classes)
        return f"<!-- {kind}: {name} -->\n\n{text}\n\n<!-- end -->"

    source = with_error_codes(read(DECLARATIONS), topic_rows(binary, "errors"))
    classes, functions = parse_api(source)
    events = {name.rstrip(" *"): rest for name, *rest in topic_rows(binary, "hook-events")}
    outputs = {
        DECLARATIONS: with_event_overloads(source, events),
        EVENTS: event_declarations(events, classes),
        CORE: core_declarations(),
        SIGNATURES: signatures(classes, functions, events),
    }
    for page in PAGES:
        path = os.path.join(ROOT, page)
        outputs[path] = re.sub(
            r"<!-- (functions|scenarios|topic|commands): (.+?) -->.*?<!-- end -->",
            fill,
            read(path),
            flags=re.DOTALL,
        )
    stale = []
    for path, text in outputs.items():
        if text != read(path):
            stale.append(os.path.relpath(path, ROOT))
            if "--check" not in sys.argv:
                with open(path, "w") as f:
                    f.write(text)
    if missing := {
        name for kind in declared for name in declared[kind] if (kind, name) not in used
    }:
        sys.exit(f"no marker in the references for {', '.join(sorted(missing))}")
    if stale and "--check" in sys.argv:
        sys.exit(f"{', '.join(stale)}: out of date; run ./do reference")


if __name__ == "__main__":
    main()
