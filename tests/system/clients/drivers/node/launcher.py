"""Builds the driver of the TypeScript client."""

import pathlib
import shutil

from support import node_client

DRIVER = pathlib.Path(__file__).with_name("driver.mts")


def command(directory, benchmark):
    build = node_client.build()
    root = directory / build.parents[1].name
    source, program = root / "project/driver.mts", root / "project/driver.mjs"
    if not program.exists() or source.read_bytes() != DRIVER.read_bytes():
        project = node_client.make_project(root, build / "node_modules")
        shutil.copy(DRIVER, source)
        node_client.compile_typescript(project, "--skipLibCheck", "--noEmitOnError", source)
    return ["node", *([] if benchmark else ["--throw-deprecation"]), str(program),
            str(node_client.PROTO)]
