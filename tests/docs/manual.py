#!/usr/bin/env python3
"""Checks the links of all Markdown files, and optionally builds the manual: manual.py [--build DIRECTORY]

MK_MANUAL selects the directory of an installed manual instead of the source tree.

MkDocs 1.4 checks neither anchors nor links to other kinds of files, so the check is done here. The
navigation of the site is derived from MANUAL.md."""
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

SOURCE = pathlib.Path(__file__).resolve().parents[2]
ROOT = pathlib.Path(os.environ.get("MK_MANUAL", SOURCE))
INDEX = "MANUAL.md"
USER_PAGES = re.compile(r"conf/guide/|scripts/\w+\.md|lua/guide/|lua/reference/")
LINK = re.compile(r"\]\((?!\w+:)([^)\s]+)\)")
FUNCTION = re.compile(
    r"(?m)^- \*\*`(?P<call>(?P<name>[\w.:]+)\(.*?)`\*\*(?P<results>.*)<br>\n(?P<description>(?:  .*\n)*)"
)
# Debian 12 ships MkDocs' themes with missing files, and they load their highlighter from the network.
THEME = SOURCE / "tests/docs/manual_theme"


def read_prose(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", (ROOT / page).read_text())


def list_anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", read_prose(page))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def list_links(page):
    """Returns the target, relative to the root, and the anchor of each local link."""
    links = [
        link.partition("#") for link in LINK.findall(re.sub(r"`[^`\n]*`", "", read_prose(page)))
    ]
    return [
        (os.path.normpath(os.path.join(os.path.dirname(page), path)) if path else page, anchor)
        for path, _, anchor in links
    ]


def find_errors(pages):
    anchors = {page: list_anchors(page) for page in pages}
    for page in pages:
        for target, anchor in list_links(page):
            if not (ROOT / target).exists():
                yield f"{page}: cannot find {target}"
            elif anchor and anchor not in anchors.get(target, ()):
                yield f"{page}: {target} has no heading #{anchor}"
    listed = {target for index in (INDEX, "lua/REFERENCE.md") for target, _ in list_links(index)}
    for page in pages:
        if USER_PAGES.match(page) and page not in listed:
            yield f"{page}: add the page to {INDEX} or lua/REFERENCE.md"


def list_entries(page, text):
    """Converts a Markdown list of links to MkDocs' navigation. The Lua reference is an index itself."""
    entries = []
    for title, path in re.findall(r"(?m)^- \[(.*?)\]\((.*?)\)", text):
        target = os.path.join(os.path.dirname(page), path)
        is_index = target == "lua/REFERENCE.md"
        entries.append(
            {
                title: [{"Overview": target}, *list_entries(target, read_prose(target))]
                if is_index
                else target
            }
        )
    return entries


def make_navigation():
    navigation = [{"Contents": INDEX}]
    for section in read_prose(INDEX).split("\n## ")[1:]:
        own, *groups = section.split("\n### ")
        navigation.append(
            {
                section.split("\n")[0]: list_entries(INDEX, own)
                + [{group.split("\n")[0]: list_entries(INDEX, group)} for group in groups]
            }
        )
    return navigation


def indent_list_contents(text):
    """Python-Markdown requires four spaces where CommonMark accepts the width of the list marker."""
    lines, extra = [], 0
    for is_code, part in zip([False, True] * len(text), re.split(r"(?ms)(^```.*?^```$)", text)):
        for line in part.splitlines(keepends=True):
            marker = None if is_code else re.match(r"(- |\d+\. )", line)
            if marker or line[0] not in " \n":
                extra = 4 - len(marker[0]) if marker else 0
            lines.append(" " * extra + line if line[0] == " " else line)
    return "".join(lines)


def make_function_headings(text):
    """Turns each function of the reference into a heading, which gives it an anchor and a search result."""

    def convert(entry):
        description = re.sub(r"(?m)^  ", "", entry["description"])
        attributes = f"#{entry['name']} .function data-toc-label={entry['name']}"
        return f"\n#### `{entry['call']}`{entry['results']} {{{attributes}}}\n\n{description}\n"

    return FUNCTION.sub(convert, text)


def convert_page(page):
    def unlink_directory(link):  # The site has no listings of directories.
        return link[1] if (ROOT / page).parent.joinpath(link[2]).is_dir() else link[0]

    text = re.sub(r"\[([^][]+)\]\(([\w./-]+)\)", unlink_directory, (ROOT / page).read_text())
    return indent_list_contents(make_function_headings(text))


def build(pages, site):
    with tempfile.TemporaryDirectory() as directory:
        source = pathlib.Path(directory, "source")
        for path in {*pages, *(target for page in pages for target, _ in list_links(page))}:
            (source / path).parent.mkdir(parents=True, exist_ok=True)
            if path in pages:
                (source / path).write_text(convert_page(path))
            elif (ROOT / path).is_file():
                shutil.copy(ROOT / path, source / path)
        config = pathlib.Path(directory, "mkdocs.yml")  # JSON is a subset of YAML.
        config.write_text(
            json.dumps(
                {
                    "site_name": "moonkeeper",
                    "docs_dir": str(source),
                    "site_dir": os.path.abspath(site),
                    "nav": make_navigation(),
                    "use_directory_urls": False,
                    "theme": {
                        "name": None,
                        "custom_dir": str(THEME),
                        "static_templates": ["search.html"],
                        "search_index_only": True,
                    },
                    "markdown_extensions": [
                        "attr_list",
                        {"toc": {"permalink": "#"}},
                        {"codehilite": {"guess_lang": False}},
                    ],
                }
            )
        )
        return subprocess.run(
            ["mkdocs", "build", "--quiet", "--strict", "--config-file", config]
        ).returncode


def main():
    if len(sys.argv) != 1 and (len(sys.argv) != 3 or sys.argv[1] != "--build"):
        sys.exit(__doc__.splitlines()[0])
    pages = sorted(
        str(path.relative_to(ROOT))
        for pattern in (
            "*.md",
            *(name + "/**/*.md" for name in ("conf", "lua", "scripts", "src", "tests")),
        )
        for path in ROOT.glob(pattern)
        if "node_modules" not in path.parts
    )
    errors = list(find_errors(pages))
    sys.exit("\n".join(errors) or (build(pages, sys.argv[2]) if sys.argv[1:] else 0))


if __name__ == "__main__":
    main()
