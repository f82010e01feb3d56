"""Builds the driver of the Go client."""

import pathlib
import shutil

from support import golang


def command(directory, benchmark):
    # The driver is built inside the module, because its benchmark uses the internal messages.
    workspace = golang.Workspace(directory)
    shutil.copytree(pathlib.Path(__file__).parent, workspace.client / "driver")
    program = directory / ("benchmark" if benchmark else "driver")
    workspace.go("build", *([] if benchmark else ["-race"]), "-o", program, "./driver")
    return ["env", "GORACE=halt_on_error=1", str(program)]
