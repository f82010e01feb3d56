"""Checks that one client can have more watches and lock waiters than a connection has streams."""

import concurrent.futures
import contextlib
import re
import socket
import subprocess

from support import conformance, drivers, harness
from support.conformance import Counting, wait_for

# The locks must not need a stream each. Some locks have two waiters.
WATCHES, LOCKS, WAITERS = (10_000, 1500, 2000) if harness.LONG else (1100, 1050, 1100)


def setUpModule():
    conformance.Fixture()


def iterated_watches(s):
    """Returns how many watches the application waits for during the fault. The synchronous Python
    client needs a thread for each of them, and its driver has 4,096 threads."""
    return min(WATCHES, 1500) if s.driver.name == "python" else WATCHES


def wait_until_subscribed(sessions):
    """Waits until the running gateways have the watches and lock waits of all sessions."""
    fixture = conformance.Fixture.current
    for name, count in (("gateway_key_watches", sum(map(iterated_watches, sessions))),
                        ("gateway_lock_waiters", LOCKS * len(sessions))):
        wait_for(lambda name=name, count=count: count <= sum(
            fixture.metric(node, name) for node in fixture.cluster.running()), name)


class SharedClient:
    def check_a_client_with_many_watches_and_waiters_keeps_writing_and_keeps_its_lock(self, s):
        s.driver.require("connection")
        watched = [f"{s.prefix}watched/{n}" for n in range(WATCHES)]
        locked = [f"{s.prefix}locked/{n}" for n in range(LOCKS)]
        s.batch("put", locked, value=b"another holder")
        kv = s.client(self.endpoints(s), default_timeout_ms=drivers.FOREVER_MS)
        holder = kv.lock(s.prefix + "held").ready()
        expiration = s.expiration(s.prefix + "held")
        counting = Counting(s, kv)
        watches = [kv.watch(key=key, initial_state=False) for key in watched]
        for watch in watches:
            watch.ready()
        # Some clients subscribe again only while the application waits for an update.
        updates = [watch.start_next() for watch in watches[:iterated_watches(s)]]
        waiters = [kv.lock(locked[n % LOCKS], ttl_ms=drivers.FOREVER_MS) for n in range(WAITERS)]
        yield
        s.batch("put", watched, value=b"a")
        for start in range(0, WATCHES, 500):
            updates += [watch.start_next() for watch in watches[len(updates):start + 500]]
            self.assertEqual(list(map(drivers.Watch.changes, updates[start:start + 500])),
                             [(False, [("put", key, "a")]) for key in watched[start:start + 500]])
        self.assertFalse(any(waiter.creation.done() for waiter in waiters))
        s.batch("delete", locked)
        pending = {waiter.creation.future: waiter for waiter in waiters}
        for future in concurrent.futures.as_completed(pending, harness.TIMEOUT_S):
            pending[future].ready().start_closing()
        self.assertEqual(len({(waiter.creation.command["key"], waiter.token)
                              for waiter in waiters}), WAITERS)
        counting.verify()
        s.wait_for_renewals(s.prefix + "held", 1, expiration)
        self.assertTrue(holder.held())


class Failover(SharedClient, conformance.Checks):
    @staticmethod
    def endpoints(s):
        return s.links()

    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        wait_until_subscribed(sessions)
        conformance.Fixture.current.nodes[0].kill()
        yield


@harness.long_only("client-scale")
class BehindNginx(SharedClient, conformance.Checks):
    @classmethod
    def setUpClass(cls):
        """Starts nginx with the configuration from the manual."""
        fixture, directory = conformance.Fixture.current, harness.make_directory("nginx")
        page = (harness.SOURCE / "deploy/docs/how-to/nginx.md").read_text("utf-8")
        servers = re.search(r"(?s)```nginx\n(.*?)```", page)[1]
        cls.port = harness.free_port()
        ports = {"9447": cls.port, "9080": harness.free_port(),
                 **{str(7447 + i): node.rpc_port for i, node in enumerate(fixture.nodes)}}
        servers = re.sub("|".join(ports), lambda match: str(ports[match[0]]), servers)
        servers = servers.replace("listen ", "listen 127.0.0.1:")
        paths = "".join(f"{name}_temp_path temp;"
                        for name in ("client_body", "fastcgi", "proxy", "scgi", "uwsgi"))
        (directory / "norikv").symlink_to(fixture.keys.directory)
        (directory / "nginx.conf").write_text(
            "daemon off; master_process off; pid nginx.pid; events {}\n"
            f"http {{ access_log off; {paths}\n{servers}}}\n", "utf-8")
        nginx = subprocess.Popen(harness.with_parent_death_signal(
            "/usr/sbin/nginx", "-p", directory, "-c", "nginx.conf", "-e", "nginx.log"))
        cls.addClassCleanup(nginx.wait)
        cls.addClassCleanup(nginx.kill)

        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", cls.port)) == 0
        wait_for(is_listening, "nginx to start")
        super().setUpClass()

    def endpoints(self, _):
        return [f"127.0.0.1:{self.port}"]

    @classmethod
    @contextlib.contextmanager
    def fault(cls, sessions):
        """Kills each node in turn, because nginx chooses the gateway."""
        cluster = conformance.Fixture.current.cluster
        for node in cluster.nodes:
            wait_until_subscribed(sessions)
            node.kill()
            wait_until_subscribed(sessions)
            cluster.restore_redundancy()
        yield


if __name__ == "__main__":
    harness.main()
