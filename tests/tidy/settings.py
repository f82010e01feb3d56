"""Checks that every setting is documented and is either used or marked as unused.

Each key in common/config/table.c must be read outside the config library unless it is marked
`unused`. common/config/README.md must list every key and identify the unused keys."""

import re

TABLE = "common/config/table.c"
README = "common/config/README.md"
UNUSED_MARKER = "not used yet"

ROW = re.compile(r'\{\.name = "([^"]+)",(.*?)\},\n', re.DOTALL)
FIELD = re.compile(r"\bFIELD\(([\w.]+)\)")
READ = re.compile(r"\bconfig(?:->|\.)(\w+(?:\.\w+)*)")
README_ROW = re.compile(r"^\| `([\w.]+)` \|(.*)\|$", re.MULTILINE)


def keys_of(tree):
    """Returns (name, field of struct nk_config, unused flag) for each row of the table."""
    found = []
    for name, row in ROW.findall(tree.read(TABLE)):
        found.append((name, FIELD.search(row).group(1), ".unused = true" in row))
    return found


def check(tree):
    keys = keys_of(tree)
    if not keys:
        return [f"{TABLE}: no keys found"]
    read = {field for file in tree.files
            if file.endswith((".c", ".h")) and file.startswith(("common/", "services/"))
            and not file.startswith("common/config/")
            for field in READ.findall(tree.read(file))}
    listed = dict(README_ROW.findall(tree.read(README)))
    problems = []
    for name, field, unused in keys:
        is_read = any(path == field or path.startswith(field + ".") for path in read)
        if not unused and not is_read:
            problems.append(f"{TABLE}: {name} is never read")
        if name not in listed:
            problems.append(f"{README}: {name} is not listed")
        elif (UNUSED_MARKER in listed[name]) != unused:
            problems.append(f"{README}: {name} must be marked \"{UNUSED_MARKER}\" if and only if "
                            f"it is unused in {TABLE}")
    names = {name for name, _, _ in keys}
    problems.extend(f"{README}: {name} is not a setting"
                    for name in listed if name not in names)
    return problems
