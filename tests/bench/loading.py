"""Helpers for starting nodes and running the load generator in the cluster benchmarks."""

import contextlib
import json
import os
import pathlib
import random
import re
import signal
import socket
import statistics
import subprocess
import sys
import time
import urllib.request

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
    """Returns unused ports below the ephemeral range, because an outgoing connection of the first
    server could otherwise take the port of a server that starts later."""
    ports = set()
    while len(ports) < count:
        port = random.randrange(10_000, 20_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            ports.add(port)
    return list(ports)


def program(build, name):
    """Returns the path of a program in a build directory or in a directory of programs."""
    return (build / name if (build / name).exists() else build / "bin" / name).resolve()


def start_node(build, directory, number, address, seeds, *flags, log_level="warn", env=None,
               output=None, wrapper=()):
    """Starts a node, through the command `wrapper` if one is given. Without seeds, the node
    bootstraps a single-node cluster."""
    seed_flags = ["--seed-nodes", ",".join(seeds)] if seeds else []
    return subprocess.Popen(
        [*wrapper, str(program(build, "norikv-server")), "--node-id", f"n{number}",
         "--rpc-addr", address, "--http-addr", "127.0.0.1:0", "--log-level", log_level,
         "--data-dir", str(directory / f"n{number}"), *seed_flags, *flags],
        env=env, stdout=output, stderr=output)


def role_pids(data_dir):
    return [json.loads((data_dir / f"run/{role}.json").read_text())["pid"] for role in ROLES]


def start_nodes(build, directory, processes, *flags, output=None, count=NODES):
    """Starts a cluster. Returns the addresses of its nodes and the PIDs of all their roles."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
    seeds = addresses if count > 1 else []
    for i, address in enumerate(addresses):
        processes.append(start_node(build, directory, i, address, seeds, *flags, output=output))
    pids = []
    for i, process in enumerate(processes[-count:]):
        wait_for(directory / f"n{i}/run/server.json", process)
        pids += role_pids(directory / f"n{i}")
    return addresses, pids


def start_etcd(etcd, directory, processes, count=NODES, keys=None):
    """Starts etcd members with default timeouts. Returns their addresses and PIDs. If `keys` is a
    directory of deploy/make-secrets, the client ports use TLS."""
    ports = free_ports(2 * count)
    clients, peers = ports[:count], ports[count:]
    members = ",".join(f"e{i}=http://127.0.0.1:{port}" for i, port in enumerate(peers))
    tls = ["--cert-file", keys / "server.pem", "--key-file", keys / "server.key"] if keys else []
    with open(directory / "etcd.log", "wb") as log:
        for i in range(count):
            client = f"{'https' if keys else 'http'}://127.0.0.1:{clients[i]}"
            peer = f"http://127.0.0.1:{peers[i]}"
            processes.append(subprocess.Popen(
                [etcd, "--name", f"e{i}", "--data-dir", str(directory / f"e{i}"),
                 "--listen-client-urls", client, "--advertise-client-urls", client,
                 "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                 "--initial-cluster", members, "--quota-backend-bytes", str(8 << 30), *tls],
                stdout=log, stderr=log))
    return [f"127.0.0.1:{port}" for port in clients], [each.pid for each in processes[-count:]]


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


def flood(build, targets, **flags):
    """Sends puts with bench_flood and returns its result."""
    command = [str(build / "tests/bench/bench_flood")]
    for target in targets:
        command += ["--target", target]
    for name, value in {"keys": KEYS, **flags}.items():
        command += [f"--{name}", str(value)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def fill(build, addresses, *args):
    """Writes every key. Retries after errors, because the cluster may still be bootstrapping."""
    for _ in range(10):
        if not load(build, addresses, [], "--fill", *args, callers=64)["errors"]:
            return
        time.sleep(1)
    sys.exit(f"failed to write the initial keys to {addresses}")


def resource_usage(pid):
    """Returns the CPU time of a process in seconds and its resident memory in MiB."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text("utf-8").rsplit(")", 1)[1].split()
    status = pathlib.Path(f"/proc/{pid}/status").read_text("utf-8")
    return ((int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
            int(re.search(r"VmRSS:\s+(\d+)", status).group(1)) / 1024)


def is_running(pid):
    """Returns whether a process exists and is not a zombie."""
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text("utf-8").rsplit(") ", 1)[1][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def thread_cpu_ns(pid):
    """Returns the CPU time of each thread of a process, indexed by thread ID."""
    times = {}
    for thread in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            times[thread.name] = int((thread / "schedstat").read_text("ascii").split()[0])
    return times


def shardhost_metrics(data, *names, nodes="n*"):
    """Returns the sum of each metric over all shards of the nodes that match a glob pattern."""
    text = ""
    for run in data.glob(f"{nodes}/run/shardhost.json"):
        address = json.loads(run.read_text())["http_addr"]
        with urllib.request.urlopen(f"http://{address}/metrics") as page:
            text += page.read().decode()
    return [int(sum(map(float, re.findall(rf"\n{name}(?:{{.*}})? (\S+)", text)))) for name in names]


def shardhost_metric(data, name):
    return shardhost_metrics(data, name)[0]


def spread(rows, key):
    values = [row[key] for row in rows]
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def cpu_us(rows):
    """Returns the median CPU time per request for each process name."""
    return {name: statistics.median(row["server_cpu_us"][name] for row in rows)
            for name in rows[0]["server_cpu_us"]}


def summarize(operation, callers, ours, theirs):
    """Summarizes the rounds of one configuration."""
    ratios = [{"per_second": round(a["per_second"] / b["per_second"], 2),
               "cpu": round(sum(a["server_cpu_us"].values()) / sum(b["server_cpu_us"].values()), 2)}
              for a, b in zip(ours, theirs)]
    return {"operation": operation, "callers": callers,
            "norikv": {key: spread(ours, key) for key in ("per_second", "p50_ms", "p99_ms")},
            "etcd": {key: spread(theirs, key) for key in ("per_second", "p50_ms", "p99_ms")},
            "ratio": spread(ratios, "per_second"), "cpu_ratio": spread(ratios, "cpu"),
            "norikv_cpu_us": cpu_us(ours), "etcd_cpu_us": cpu_us(theirs),
            "errors": [{name: each["errors"]}
                       for name, rounds in (("norikv", ours), ("peer", theirs))
                       for each in rounds if each["errors"]]}


def format_header(ours, theirs):
    """Formats the header of a table that compares the two named systems."""
    columns = "/s   p50 ms  p99 ms  cpu us"
    return f"{ours:>26}: {columns}   {theirs}: {columns}  ratio"


def format_row(numbers):
    """Formats a summary as a table row."""
    cells = [f"{numbers['operation']:9} {numbers['callers']:7}"]
    for name in ("norikv", "etcd"):
        cells.append("{:8.0f} {:7.2f} {:7.2f} {:7.0f}".format(
            *(numbers[name][key]["median"] for key in ("per_second", "p50_ms", "p99_ms")),
            sum(numbers[f"{name}_cpu_us"].values())))
    cells.append("{median:5.2f} ({min:.2f} to {max:.2f})".format(**numbers["ratio"]))
    return "  ".join([*cells, str(numbers["errors"] or "")]).rstrip()


def format_columns(columns, row):
    """Aligns values under their names. `columns` maps each name to its number of decimal places."""
    return "  ".join(f"{row[name]:{len(name)}.{places}f}" for name, places in columns.items())


@contextlib.contextmanager
def busy_loops(count):
    loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(count)]
    try:
        yield
    finally:
        stop(loops)


def stop(processes):
    for process in processes:
        process.send_signal(signal.SIGTERM)
    for process in processes:
        try:
            process.wait(timeout=30)
        except subprocess.TimeoutExpired:
            process.kill()
