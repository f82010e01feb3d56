"""Checks that each key in common/config/table.c is read outside the config library unless it is
marked `unused`."""

import re

TABLE = "common/config/table.c"

ROW = re.compile(r'\{\.name = "([^"]+)",(.*?)\},\n', re.DOTALL)
FIELD = re.compile(r"\bFIELD\(([\w.]+)\)")
READ = re.compile(r"\bconfig(?:->|\.)(\w+(?:\.\w+)*)")


def check(tree):
    rows = ROW.findall(tree.read(TABLE))
    if not rows:
        return [f"{TABLE}: no keys found"]
    read = {field for file in tree.files
            if file.endswith((".c", ".h")) and file.startswith(("common/", "services/"))
            and not file.startswith("common/config/")
            for field in READ.findall(tree.read(file))}
    problems = []
    for name, row in rows:
        field = FIELD.search(row).group(1)
        is_read = any(path == field or path.startswith(field + ".") for path in read)
        if not is_read and ".unused = true" not in row:
            problems.append(f"{TABLE}: {name} is never read")
    return problems
