"""Runs external commands and reports progress for the container and Kubernetes tests."""

import subprocess
import time

from support import harness

_start_time = time.monotonic()


def command(*words, check=True, timeout_s=4 * harness.TIMEOUT_S, **options):
    """Runs a command and returns its result with the captured output. If `check` is set, raises
    AssertionError when the command fails."""
    result = subprocess.run(words, capture_output=True, text=True, check=False, timeout=timeout_s,
                            **options)
    if check and result.returncode != 0:
        raise AssertionError(f"{' '.join(map(str, words))}: {result.returncode}\n"
                             f"{result.stdout}{result.stderr}")
    return result


def report(text):
    """Prints the text with the number of seconds since the test program started."""
    print(f"{time.monotonic() - _start_time:4.0f} s  {text}", flush=True)
