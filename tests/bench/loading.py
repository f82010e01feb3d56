"""Helpers for starting nodes and running the load generator in the cluster benchmarks."""

import json
import pathlib
import signal
import socket
import statistics
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
VALUE_BYTES = 256
KEYS = 100_000
NODES = 3
ROLES = ("gateway", "shardhost", "gossip", "admin")


def wait_for(path, process, seconds=30):
    """Waits for a run file to appear and returns its parsed contents."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if process.poll() is not None:
            sys.exit(f"the server exited with status {process.returncode}")
        try:
            return json.loads(path.read_text())
        except (FileNotFoundError, json.JSONDecodeError):
            time.sleep(0.05)
    sys.exit(f"{path} did not appear")


def free_ports(count):
    held = [socket.socket() for _ in range(count)]
    for each in held:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in held]
    for each in held:
        each.close()
    return ports


def start_nodes(build, directory, processes, *flags):
    """Starts three nodes. Returns their addresses and the PIDs of all their roles."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(NODES)]
    for i, address in enumerate(addresses):
        processes.append(subprocess.Popen(
            [str(build / "services/server/norikv-server"), "--node-id", f"n{i}",
             "--rpc-addr", address, "--http-addr", "127.0.0.1:0", "--log-level", "warn",
             "--data-dir", str(directory / f"n{i}"), "--seed-nodes", ",".join(addresses), *flags]))
    pids = []
    for i, process in enumerate(processes[-NODES:]):
        wait_for(directory / f"n{i}/run/server.json", process)
        pids += [json.loads((directory / f"n{i}/run/{role}.json").read_text())["pid"]
                 for role in ROLES]
    return addresses, pids


def load(build, targets, pids, *args, **flags):
    """Runs the load generator and returns its result. `args` are passed through unchanged."""
    command = [str(build / "tests/bench/bench_load"), "--value-bytes", str(VALUE_BYTES),
               "--keys", str(KEYS), *args]
    for target in targets:
        command += ["--target", target]
    for name, number in flags.items():
        command += ["--" + name.replace("_", "-"), str(number)]
    for pid in pids:
        command += ["--pid", str(pid)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if not result.stdout:
        sys.exit(f"load failed: {result.stderr}")
    return json.loads(result.stdout)


def spread(rows, key):
    values = [row[key] for row in rows]
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def cpu_us(rows):
    """Returns the median CPU time per request for each process name."""
    return {name: statistics.median(row["server_cpu_us"][name] for row in rows)
            for name in rows[0]["server_cpu_us"]}


def stop(processes):
    for process in processes:
        process.send_signal(signal.SIGTERM)
    for process in processes:
        try:
            process.wait(timeout=30)
        except subprocess.TimeoutExpired:
            process.kill()
