"""Injects random faults into a cluster whose nodes run in network namespaces.

A test starts a cluster, runs its clients in the background, and checks its invariants:

    driver = faults.Driver(self)
    with faults.Workers(write, read) as workers:
        driver.run(workers.wait_for_progress, rounds=10 if harness.LONG else 1)

The test program must call network.main(). The seed that selects the faults is printed. Set NK_SEED
to repeat the same faults, although their timing will differ."""

import random
import threading
import time

import grpc

from support import clients, harness, keys, network
from support.cluster import Cluster

ROLES = ("gateway", "shardhost", "shardhost", "gossip", "admin")

# The gRPC statuses that a fault may cause. Any other status is a bug.
RETRYABLE = (*clients.TRANSIENT_CODES, grpc.StatusCode.CANCELLED)


class NodeFaults:
    """Faults of processes and links. Each method injects a fault at `node` and ends the fault
    before it returns, but does not wait for the node to become ready."""

    def __init__(self, case, nodes):
        harness.print_replay_command()
        self.case = case
        self.nodes = nodes
        self.rng = random.Random(harness.SEED)

    def _hold(self):
        time.sleep(self.rng.uniform(0.05, 2))

    def _others(self, node):
        return [other for other in self.nodes if other is not node]

    def kill_process(self, node):
        """Kills one of the node's processes and returns its role."""
        role = self.rng.choice(ROLES)
        harness.wait_for(lambda: node.kill_role(role), f"{role} to run")
        return role

    def pause_process(self, node):
        """Pauses one of the node's processes and returns its role."""
        role = self.rng.choice(ROLES)
        harness.wait_for(lambda: node.pid(role), f"{role} to run")
        with node.paused(role):
            self._hold()
        return role

    def kill_node(self, node):
        node.kill()
        self._hold()
        node.start(wait=False)

    def kill_two_nodes(self, node):
        """Kills two nodes, so that some shards briefly lose their quorum."""
        other = self.rng.choice(self._others(node))
        other.kill()
        self.kill_node(node)
        other.start(wait=False)

    def stop_node(self, node):
        self.case.assertEqual(node.stop(), 0, node.log_tail())
        node.start(wait=False)

    def isolate_node(self, node):
        network.cut(node, *self._others(node))
        self._hold()
        network.heal(node, *self._others(node))

    def cut_one_link(self, node):
        other = self.rng.choice(self._others(node))
        network.cut(node, other)
        self._hold()
        network.heal(node, other)


class Driver(NodeFaults):
    """Starts a cluster, and injects node faults and operator actions into it.

    `cluster` is the Cluster. `gateways` holds a gRPC client for each node, which
    remains usable across restarts. Replica moves require at least four nodes. If `credentials`, a
    keys.Keys, is given, the cluster requires TLS and tokens. `prepare` is called with each node
    before the node starts."""

    def __init__(self, case, *flags, nodes=4, shards=4, credentials=None,
                 prepare=lambda node: None):
        self.cluster = Cluster(
            case, *keys.settings(limits__request_timeout_ms=2000), *flags, size=nodes,
            shards=shards, credentials=credentials, network=network.Network(case))
        super().__init__(case, self.cluster.bootstrap(prepare))

        # Rebalancing would race with move_replica.
        self.cluster.wait_for_success("placement", "pause")
        self.credentials = credentials

        # The token of a user who may read and write all keys, or None if no token is required.
        self.token = credentials and credentials.user(self.nodes[0], "add", "application",
                                                      "--read", "", "--write", "")
        self.gateways = [self.connect(node) for node in self.nodes]
        for gateway in self.gateways:
            case.addCleanup(gateway.close)
        if credentials:
            for node in self.nodes:
                self.wait_for_status(node, "missing", self.token, 404)

        # The shards whose leaders are the targets of faults. A test that uses only some of the
        # shards can narrow this list.
        self.shards = list(range(shards))
        self._shard = 0

    def connect(self, node):
        """Returns a client with a new connection to the node. The caller must close it."""
        address = node.endpoint
        return clients.StubClient(self.credentials.channel(address, self.token)
                                  if self.credentials else clients.channel(address))

    @staticmethod
    def wait_for_status(node, key, token, status):
        """Waits until a GET with the token has this HTTP status. A gateway learns of a change to
        the users only after a delay."""
        harness.wait_for(
            lambda: node.request("GET", key, None, keys.bearer(token))[0] == status,
            f"{node.node_id} to return {status} for {key}")

    def call(self, request):
        """Calls request(client) with random gateways until it succeeds, and returns its result.
        The request must be safe to repeat. Raises grpc.RpcError for a status that is not in
        RETRYABLE. Thread-safe."""
        return clients.retry(lambda: request(random.choice(self.gateways)), RETRYABLE)

    def transfer_leader(self, node):
        """Transfers the leadership of the target shard from `node` to another replica."""
        followers = [name for name in self._replicas() if name != node.node_id]
        self.cluster.wait_for_success("transfer", str(self._shard), self.rng.choice(followers))

    def move_replica(self, node):
        """Moves the replica of the target shard from `node` to a node that has no replica. Returns
        the IDs of the source and the target."""
        replicas = self._replicas()
        source = node.node_id if node.node_id in replicas else replicas[0]
        target = self.rng.choice([each.node_id for each in self.nodes
                                  if each.node_id not in replicas])
        self.move(source, target)
        return source, target

    def move(self, source, target):
        """Moves the replica of the target shard between the nodes with these IDs."""
        def moved():
            # A move may complete although its command fails, and repeating it then fails too.
            self.cluster.ctl("move", str(self._shard), source, target)
            return source not in self._replicas()
        harness.wait_for(moved, f"shard {self._shard} to move from {source} to {target}")

    def rolling_restart(self, _node):
        """Restarts every node gracefully, one at a time, as soon as ok-to-stop allows it."""
        for node in self.nodes:
            self.cluster.stop(node)
            self.cluster.start(node)

    def _replicas(self):
        def three_replicas():
            replicas = self.cluster.replicas().get(self._shard, [])
            return replicas if len(replicas) == 3 else None
        return harness.wait_for(three_replicas, f"shard {self._shard} to have three replicas")

    def inject(self, fault):
        """Injects a fault at the leader of a random shard, and waits until all nodes are ready."""
        self._shard = self.rng.choice(self.shards)
        leader = harness.wait_for(lambda: self.cluster.leaders().get(self._shard),
                                  f"a leader of shard {self._shard}")
        print(f"{fault.__name__} at {leader}, the leader of shard {self._shard}", flush=True)
        fault(next(node for node in self.nodes if node.node_id == leader))
        for node in self.nodes:
            node.wait_ready()

    def run(self, wait_for_progress, rounds=1, extra=()):
        """Injects a kill, a partition, a leader transfer, a replica move and the faults in `extra`
        once per round, in random order. Further kinds of faults are added in a long run. Calls
        wait_for_progress() before the first fault and after each fault. The cluster is healthy when
        this method returns."""
        kinds = [self.kill_node, self.isolate_node, self.transfer_leader, *extra]
        if len(self.nodes) > 3:
            kinds.append(self.move_replica)
        if harness.LONG:
            kinds += [self.kill_process, self.pause_process, self.cut_one_link, self.kill_two_nodes]
        wait_for_progress()
        for _ in range(rounds):
            for fault in self.rng.sample(kinds, len(kinds)):
                self.inject(fault)
                wait_for_progress()
        self.cluster.wait_healthy()


class Workers:
    """Calls each function repeatedly on its own thread for the duration of a `with` block, pausing
    for `interval_s` between calls. An exception in a function fails the test."""

    def __init__(self, *functions, interval_s=0.01):
        self._interval_s = interval_s
        self._stopping = threading.Event()
        self._failures = []

        # The number of completed calls of each function.
        self.counts = [0] * len(functions)
        self._threads = [threading.Thread(target=self._repeat, args=item, daemon=True)
                         for item in enumerate(functions)]

    def _repeat(self, number, function):
        try:
            while not self._stopping.wait(self._interval_s):
                function()
                self.counts[number] += 1
        except Exception as failure:
            self._failures.append(failure)

    def _raise_first_failure(self):
        if self._failures:
            raise self._failures[0]

    def wait_for_progress(self, calls=5):
        """Waits until every function has completed `calls` more calls."""
        targets = [count + calls for count in self.counts]

        def reached():
            self._raise_first_failure()
            return all(count >= target for count, target in zip(self.counts, targets))
        harness.wait_for(reached, "every worker to make progress")

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, exception_type, *_):
        self._stopping.set()
        if exception_type is None:
            for thread in self._threads:
                thread.join()
            self._raise_first_failure()
