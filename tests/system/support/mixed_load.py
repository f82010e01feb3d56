"""Runs the workloads of tests/bench/mixed in the background of a test that injects faults.

The benchmark sends requests on a fixed schedule for a fixed time. Here, each workload is instead a
function for faults.Workers, which sends one request at a time for as long as the test runs. The
operations of a workload keep their proportions, and the amount of live data is constant."""

import collections
import functools
import itertools
import sys
import time

from support import faults, harness

sys.path.append(str(harness.SOURCE / "tests/bench"))

# These modules can be imported only after their directory has been added to the path.
import mixed_runner  # noqa: E402
import mixed_stores  # noqa: E402
import mixed_workloads as workloads  # noqa: E402

# Each call of a worker sends the requests of this many seconds of the benchmark. If the calls are
# 50 ms apart, the workloads therefore run at no more than a quarter of the benchmark's rates.
STEP_S = 0.0125
SETTINGS = mixed_runner.Settings(seconds=None, watchers=10, export_keys=3000)
TOLERATED_STATUSES = {code.name for code in faults.RETRYABLE}


class Store(mixed_stores.NoriKV):
    """Keeps exactly one connection to each node in `measured`, because clients that fail over would
    gather at these nodes and look like a leak of descriptors. The watchers and one further client
    fail over among the other nodes."""

    def __init__(self, driver, measured):
        super().__init__([node.endpoint for node in driver.nodes if node not in measured],
                         mixed_stores.norikv_client.TLS(driver.credentials.ca), driver.token)
        self.groups = [self.endpoints, *([node.endpoint] for node in measured)]

    def open(self):
        self.clients = itertools.cycle([self.connect(endpoints) for endpoints in self.groups])


class AllWatchers(workloads.SampledWatchers):
    """All watchers form one group, because their latency is not of interest."""

    SAMPLE_INTERVAL = 1


class BoundedImport(workloads.Import):
    """Verifies and deletes the imported keys after every few batches. Keys are never reused, so the
    cluster must reclaim their space."""

    BATCHES_MAX = 10

    def batch(self, number, done):
        super().batch(number, done)
        if len(self.acknowledged) == self.BATCHES_MAX:
            self.verify()
            self.acknowledged.clear()
            self.store.delete_prefix(self.prefix)


WORKLOADS = workloads.WORKLOADS | {"config": (workloads.Config, AllWatchers),
                                   "import": (BoundedImport,)}


class MixedLoad:
    """Writes the initial keys under "mixed/" and starts the watchers. `driver` is a faults.Driver
    whose cluster requires TLS and tokens. `measured` lists the nodes whose resource usage the test
    checks."""

    def __init__(self, case, driver, measured):
        self.case = case
        store = Store(driver, measured)
        store.open()
        self.workloads = {workload_class(store, f"mixed/{name}/".encode(), SETTINGS): name
                          for name, classes in WORKLOADS.items() for workload_class in classes}
        for workload in self.workloads:
            workload.prepare()
        for workload in self.workloads:
            workload.connect(time.monotonic())

    def workers(self):
        """Returns one function for each workload."""
        return [functools.partial(self._step, workload, itertools.count(1), collections.Counter())
                for workload in self.workloads]

    def _step(self, workload, steps, sent):
        """Sends the requests that are due in the next step. `sent` counts the requests of each
        operation."""
        seconds = next(steps) * STEP_S
        for operation, rate in workload.rates.items():
            measurements = workload.measurements[operation]
            while sent[operation] < rate * (seconds - workload.delays.get(operation, 0)):
                try:
                    getattr(workload, operation)(sent[operation], lambda: None)
                    measurements.count += 1
                except mixed_stores.REQUEST_ERRORS as error:
                    if mixed_stores.status_name(error) not in TOLERATED_STATUSES:
                        raise
                    measurements.errors.append(mixed_stores.status_name(error))
                sent[operation] += 1
        self._expect_no_violations(workload)

    def _expect_no_violations(self, workload):
        self.case.assertEqual(workload.violations, [], self.workloads[workload])

    def verify(self):
        """Checks the final state, and prints the number of requests. The workers must have stopped,
        and the cluster must be healthy."""
        for workload, name in self.workloads.items():
            workload.verify()
            self._expect_no_violations(workload)
            for operation, measurements in workload.measurements.items():
                errors = collections.Counter(measurements.errors)
                print(f"{name}.{operation}: {measurements.count} succeeded, "
                      f"{measurements.resets} resets, errors: {dict(errors)}", flush=True)
                self.case.assertGreater(measurements.count, 0, (name, operation))
                self.case.assertLessEqual(errors.keys(), TOLERATED_STATUSES, (name, operation))
