"""Starts the driver of the asyncio client, which is a mode of the Python driver."""

import sys

from support import harness


def command(directory, benchmark):
    return ["env", f"PYTHONPATH={harness.SOURCE / 'proto/clients/python'}", sys.executable, "-B",
            str(harness.SOURCE / "tests/system/clients/drivers/python/driver.py"), "--asyncio"]
