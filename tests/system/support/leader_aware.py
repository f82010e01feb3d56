"""A client that follows WatchCluster and sends each request to the leader of the key's shard."""

import itertools
import random
import threading
import time

import grpc

from support import clients
from support.sharding import shard_of

ATTEMPTS = 5
# Only these status codes are retried.
RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class LeaderAwareClient:
    def __init__(self, seeds, total_shards, channel=clients.channel):
        self.channel = channel
        self.seeds = seeds
        self.total_shards = total_shards
        # Maps each shard to the address of its leader.
        self.leaders = {}
        self.clients = {}
        self.lock = threading.Lock()
        self.counts = {"calls": 0, "failed": 0, "attempts": 0, "to_leaders": 0, "full_views": 0}
        # Set once the client has seen a leader for every shard.
        self.has_full_view = threading.Event()
        self._closed = False
        self._views = None
        self._follower = threading.Thread(target=self._follow, daemon=True)
        self._follower.start()

    def close(self):
        """Stops following the cluster. Must be called before the program exits, because gRPC starts
        threads for each reconnection, and Python 3.11 can crash if one starts during its exit."""
        with self.lock:
            self._closed = True
            if self._views is not None:
                self._views.cancel()
        self._follower.join()
        for client in self.clients.values():
            client.close()

    def client_for(self, address):
        with self.lock:
            if address not in self.clients:
                self.clients[address] = clients.StubClient(self.channel(address))
            return self.clients[address]

    def _follow(self):
        while True:
            client = self.client_for(random.choice(self.seeds))
            request = client.request("Meta", "WatchCluster", {})
            with self.lock:
                if self._closed:
                    return
                self._views = client.method("Meta", "WatchCluster")(request)
            try:
                for view in self._views:
                    addresses = {node.id: node.addr for node in view.nodes}
                    self.leaders = {shard.id: addresses[replica.node_id] for shard in view.shards
                                    for replica in shard.replicas if replica.leader}
                    if len(addresses) == 3 and len(self.leaders) == self.total_shards:
                        self.counts["full_views"] += 1
                        self.has_full_view.set()
            except grpc.RpcError:
                time.sleep(0.05)

    def put(self, key, value, idempotency_key):
        return self.call("put", key, value=value, idempotency_key=idempotency_key)

    def call(self, method, key, **fields):
        """Makes the call with retries. Returns the response, or None if the call failed."""
        self.counts["calls"] += 1
        hint = None
        # Rotate through the seeds, because one of them may be down.
        seeds = itertools.cycle(random.sample(self.seeds, len(self.seeds)))
        for attempt in range(ATTEMPTS):
            leader = self.leaders.get(shard_of(key, self.total_shards))
            self.counts["attempts"] += 1
            self.counts["to_leaders"] += leader is not None
            try:
                address = hint or (leader if attempt < 2 else None) or next(seeds)
                return getattr(self.client_for(address), method)(key=key, timeout=5, **fields)
            except grpc.RpcError as error:
                hint = dict(error.trailing_metadata() or ()).get("leader-hint")
                reason = f"{error.code().name}: {error.details()}"
                if error.code() not in RETRYABLE_CODES:
                    break
                time.sleep(0.1 * 2 ** attempt)
        self.counts["failed"] += 1
        self.counts["reason"] = reason
        return None
