"""Runs the workloads of the mixed benchmark against a running cluster.

    report = mixed_runner.run(mixed_stores.NoriKV(["127.0.0.1:7447"]), Settings(seconds=60))
    assert not mixed_runner.failures(report)

Each workload runs in its own process, so that workloads do not compete for Python's global
interpreter lock. These processes import the caller's main module, which must therefore guard its
entry point with `if __name__ == "__main__"`."""

import collections
import contextlib
import dataclasses
import gc
import math
import multiprocessing
import multiprocessing.connection
import os
import pathlib
import re
import time
import uuid

import loading
from mixed_workloads import WORKLOADS

MIB = 1 << 20
SAMPLE_SECONDS = 0.5


@dataclasses.dataclass(frozen=True)
class Settings:
    # The duration of the load, which must be at least 2 seconds.
    seconds: float
    workloads: tuple = tuple(WORKLOADS)
    watchers: int = 300
    export_keys: int = 30_000
    # Whether to delete the keys after the verification. Only NoriKV supports this.
    delete_keys: bool = True


class Usage:
    """Samples the resource usage of processes. A process that exits keeps its last counters."""

    def __init__(self, pids):
        self.pids = pids
        self.cpu_seconds, self.written_bytes, self.peak_mib = {}, {}, 0
        self.sample()
        self.initial_cpu = sum(self.cpu_seconds.values())
        self.initial_written = sum(self.written_bytes.values())
        self.started = time.monotonic()

    def sample(self):
        total_mib = 0
        for pid in self.pids:
            # A zombie has no resident size, which causes the AttributeError.
            with contextlib.suppress(OSError, AttributeError):
                self.cpu_seconds[pid], mib = loading.resource_usage(pid)
                total_mib += mib
                counters = pathlib.Path(f"/proc/{pid}/io").read_text("utf-8")
                self.written_bytes[pid] = int(re.search(r"\nwrite_bytes: (\d+)", counters)[1])
        self.peak_mib = max(self.peak_mib, total_mib)

    def cores(self):
        """Returns the average number of busy cores since the first sample."""
        self.sample()
        used = sum(self.cpu_seconds.values()) - self.initial_cpu
        return used / (time.monotonic() - self.started)

    def written_mib(self):
        return (sum(self.written_bytes.values()) - self.initial_written) / MIB


def allocated_mib(directories):
    """Returns the disk space of the files in the directories, including preallocated space."""
    blocks = {}
    for directory in directories:
        for parent, _, names in os.walk(directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    status = os.lstat(os.path.join(parent, name))
                    blocks[status.st_dev, status.st_ino] = status.st_blocks
    return sum(blocks.values()) * 512 / MIB


def wait_until_idle(pids):
    """Waits up to five seconds for the background work that the initial writes have caused."""
    for _ in range(10):
        usage = Usage(pids)
        time.sleep(SAMPLE_SECONDS)
        if usage.cores() < 0.2:
            return


def serve_steps(pipe, workload_class, store, prefix, settings):
    """Runs in a child process, and executes the steps that the parent requests."""
    store.open()
    # Connect to every endpoint before the first measured request.
    for _ in store.endpoints:
        store.get(prefix)
    workload = workload_class(store, prefix, settings)
    steps = {"prepare": workload.prepare, "connect": workload.connect, "run": workload.run,
             "verify": workload.verify, "delete": lambda: store.delete_prefix(prefix),
             "report": lambda: (dict(workload.measurements), workload.violations)}
    while True:
        step, arguments = pipe.recv()
        # A garbage collection that visits the objects of earlier steps would delay requests.
        gc.freeze()
        pipe.send(steps[step](*arguments))


class Worker:
    """The process that runs one class of a workload."""

    def __init__(self, name, *arguments):
        context = multiprocessing.get_context("spawn")
        self.name = name
        self.pipe, child_pipe = context.Pipe()
        self.process = context.Process(target=serve_steps, args=(child_pipe, *arguments),
                                       daemon=True)
        self.process.start()
        child_pipe.close()

    def stop(self):
        self.process.kill()
        self.process.join()
        self.pipe.close()


def run_step(workers, step, *arguments, while_waiting=lambda: None):
    """Runs a step in all workers at once, and returns the result of each worker."""
    results = {}
    for worker in workers:
        worker.pipe.send((step, arguments))
    while pending := {worker.pipe: worker for worker in workers if worker not in results}:
        for pipe in multiprocessing.connection.wait(pending, SAMPLE_SECONDS):
            try:
                results[pending[pipe]] = pipe.recv()
            except (EOFError, ConnectionError):
                raise RuntimeError(f"the workload '{pending[pipe].name}' failed in the step "
                                   f"'{step}'; see its exception above") from None
        while_waiting()
    return [results[worker] for worker in workers]


def percentile_ms(seconds, percent):
    if not seconds:
        return None
    return round(1000 * sorted(seconds)[math.ceil(len(seconds) * percent / 100) - 1], 2)


def summarize(parts):
    """Combines the Measurements of one operation from one or more processes."""
    latencies = [latency for part in parts for latency in part.latencies]
    count = sum(part.count for part in parts)
    return {"count": count, "per_second": round(count / max(part.seconds for part in parts), 1),
            "p50_ms": percentile_ms(latencies, 50), "p99_ms": percentile_ms(latencies, 99),
            "max_ms": percentile_ms(latencies, 100),
            "lag_p99_ms": percentile_ms([lag for part in parts for lag in part.lags], 99),
            "errors": dict(collections.Counter(name for part in parts for name in part.errors)),
            "resets": sum(part.resets for part in parts)}


def collect_results(workers):
    operations, violations = collections.defaultdict(list), collections.Counter()
    for worker, (measurements, found) in zip(workers, run_step(workers, "report")):
        for operation, part in measurements.items():
            operations[f"{worker.name}.{operation}"].append(part)
        violations.update(f"{worker.name}: {violation}" for violation in found)
    return {"operations": {name: summarize(parts) for name, parts in operations.items()},
            "violations": dict(violations)}


def run(store, settings, pids=(), directories=()):
    """Runs workloads together under a new prefix in `mixed/`, and returns a report.

    `store` is a NoriKV or an Etcd from mixed_stores. `pids` and `directories` identify the servers'
    processes and data, and may be omitted if the servers are remote.

    In the report, "operations" maps names such as "queue.dequeue" to their results, "violations"
    counts the failed checks, and "usage" describes the resources that were used during the load.
    Requests that fail during the load are counted. A request that fails while the keys are
    prepared, verified or deleted causes a RuntimeError.
    """
    prefix = f"mixed/{uuid.uuid4().hex[:8]}"
    workers = []
    try:
        for name in settings.workloads:
            for workload_class in WORKLOADS[name]:
                workers.append(Worker(name, workload_class, store, f"{prefix}/{name}/".encode(),
                                      settings))
        run_step(workers, "prepare")
        run_step(workers, "connect", time.monotonic())
        wait_until_idle(pids)
        servers, clients = Usage(pids), Usage([worker.process.pid for worker in workers])
        # The delay gives the workers time to start their threads.
        run_step(workers, "run", time.monotonic() + 0.2, while_waiting=servers.sample)
        usage = {"client_cores": clients.cores()}
        if pids:
            usage.update(server_cores=servers.cores(), memory_mib=servers.peak_mib,
                         written_mib=servers.written_mib())
        if directories:
            usage.update(disk_mib=allocated_mib(directories))
        run_step(workers, "verify")
        report = {**collect_results(workers),
                  "usage": {name: round(value, 2) for name, value in usage.items()}}
        if settings.delete_keys:
            # Keep one worker for each prefix, and stop the watchers before their keys are deleted.
            owners = {worker.name: worker for worker in reversed(workers)}.values()
            for worker in set(workers) - set(owners):
                worker.stop()
            run_step(list(owners), "delete")
        return report
    finally:
        for worker in workers:
            worker.stop()


def failures(report):
    """Describes the failed checks, the failed requests and the watch resets in a report."""
    found = dict(report["violations"])
    for name, results in report["operations"].items():
        found.update({f"{name}: {status}": count for status, count in results["errors"].items()})
        if results["resets"]:
            found[f"{name}: reset"] = results["resets"]
    return [f"{description} (count: {count})" for description, count in found.items()]
