"""Starts the driver for norikvctl."""

import pathlib
import sys

from support import harness


def command(directory, benchmark):
    return [sys.executable, "-B", pathlib.Path(__file__).with_name("driver.py"), harness.CTL,
            directory]
