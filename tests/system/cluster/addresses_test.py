"""Tests the addresses that nodes use to reach each other and advertise to clients."""

import json
import unittest

from support import clients, harness, keys, namespaces, network
from support.network import HTTP_PORT, RPC_PORT, address_of

# The source address of all incoming connections behind the simulated NAT. It is not assigned to any
# machine.
PROXY_ADDRESS = address_of(199)
SHARDS = ("--total-shards", "4")


def name_of(number):
    return f"db{number}"


def alias_of(number):
    return f"node{number}.example"


def ipv6_address_of(number):
    return f"fd00:0:0:0:0:0:0:{number + 1}"


def seed_flags(hosts):
    return ("--seed-nodes", ",".join(f"{host}:{RPC_PORT}" for host in hosts))


def hide_source_addresses(machine):
    """Rewrites the source address of all incoming connections, as a container's proxy does."""
    machine.run("nft", "-f", "-", stdin=f"""
        add table ip proxy
        add chain ip proxy input {{ type nat hook input priority 100; }}
        add rule ip proxy input iifname eth0 snat to {PROXY_ADDRESS}
    """)


class OnMachine:
    """A process that listens on wildcard addresses, on a machine with its own host name. Like
    Debian's installer, the hosts file maps that name to 127.0.1.1."""

    rpc_host = "0.0.0.0"

    def place(self, case, machine, number):
        self.address = machine.address
        hosts = self.directory / "hosts"
        hosts.write_text("".join(f"{'127.0.1.1' if i == number else address_of(i)} {name_of(i)}\n"
                                 f"{address_of(i)} {alias_of(i)}\n" for i in range(3)), "utf-8")
        self.wrapper = (*machine.wrapper, *namespaces.bind_mount(hosts, "/etc/hosts", "--uts"),
                        "sh", "-ec", 'hostname "$0"; exec "$@"', name_of(number))
        case.addCleanup(self.kill)
        return self

    def address_flags(self):
        return ("--rpc-addr", f"{self.rpc_host}:{RPC_PORT}", "--http-addr", f"0.0.0.0:{HTTP_PORT}")

    def run_file(self, role):
        file = super().run_file(role)
        return {**file, "http_addr": file["http_addr"].replace("0.0.0.0", self.address)}


class Node(OnMachine, harness.Node):
    pass


class Role(OnMachine, harness.Role):
    pass


class AddressTest(unittest.TestCase):
    def setUp(self):
        self.network = network.Network(self)

    def directory(self, name):
        return harness.make_directory(f"{self.id().rsplit('.', 1)[1]}-{name}")

    def node(self, number, *flags):
        node = Node(self.directory(number), *SHARDS, *flags)
        node.node_id = f"n{number}"
        return node.place(self, self.network.machine(number), number)

    def role(self, number, role, *flags):
        process = Role(self.directory(role), role, *SHARDS, *flags)
        return process.place(self, self.network.machine(number), number)

    def expect_eventually(self, read, expected):
        try:
            harness.wait_for(lambda: read() == expected, str(expected))
        except harness.WaitTimeout:
            self.assertEqual(read(), expected)

    def expect_write(self, node):
        harness.wait_for(lambda: node.request("PUT", "k", b"v")[0] == 200, "a write")


class AdvertisedHost(AddressTest):
    def expect_proxy_unused(self, processes):
        """The audit log is exempt, because it records the source address of a connection, such as
        one that a peer closed during the handshake."""
        for process in processes:
            for line in process.log():
                if line["target"] != "audit":
                    self.assertNotIn(PROXY_ADDRESS, str(line))

    def test_nodes_behind_nat_use_advertised_addresses_and_names(self):
        flags = (*seed_flags(map(address_of, range(3))), *keys.Keys().secret)
        nodes = [self.node(number, *flags, *keys.settings(advertise_host=host))
                 for number, host in enumerate((address_of(0), name_of(1), name_of(2)))]
        for number in range(3):
            hide_source_addresses(self.network.machine(number))
        harness.start_all(*nodes)
        for node in nodes:
            self.expect_write(node)
            self.expect_eventually(lambda node=node: node.page("gateway", "/health").get("status"),
                                   "healthy")
        self.expect_proxy_unused(nodes)

    def test_standalone_roles_behind_nat_use_advertised_hosts(self):
        flags = (*seed_flags([name_of(0)]), *keys.settings(cluster__bootstrap_expect=1))
        processes = [
            self.role(number, role, *flags, *keys.settings(advertise_host=name_of(number)))
            for number, role in enumerate(("gossip", "shardhost", "gateway"))]
        for number in range(3):
            hide_source_addresses(self.network.machine(number))
        harness.start_all(*processes)
        self.expect_write(processes[2])
        self.expect_proxy_unused(processes)


class ClusterView(AddressTest):
    def start_cluster(self, hosts):
        nodes = [self.node(number, *seed_flags(hosts)) for number in range(len(hosts))]
        harness.start_all(*nodes)
        return nodes

    @staticmethod
    def watched_addresses(host, *options):
        """Returns the addresses in the first view that WatchCluster sends."""
        with clients.channel(f"{host}:{RPC_PORT}", *options) as channel:
            client = clients.StubClient(channel)
            view = next(client.method("Meta", "WatchCluster")(
                client.request("Meta", "WatchCluster", {}), timeout=harness.TIMEOUT_S))
            return [node.addr for node in view.nodes]

    @staticmethod
    def listed_addresses(node, role, path, headers=None):
        response = node.http(role, "GET", path, headers=headers)
        return [entry["addr"] for entry in json.loads(response.body)["nodes"]]

    def test_only_direct_clients_learn_the_address_of_each_node(self):
        hosts = [address_of(number) for number in range(3)]
        nodes = self.start_cluster([alias_of(number) for number in range(3)])
        own = [f"{host}:{RPC_PORT}" for host in hosts]
        for node in nodes:
            self.expect_eventually(lambda node=node: self.watched_addresses(node.address), own)
            for role in ("gateway", "gossip"):
                for path in ("/meta/cluster", "/health"):
                    self.expect_eventually(lambda n=node, r=role,
                                           p=path: self.listed_addresses(n, r, p), own)
            self.assertEqual([entry["targets"] for entry in node.page("gateway", "/meta/targets")],
                             [[f"{host}:{HTTP_PORT}"] for host in hosts])

        # Simulate a load balancer, and container ports published under a different or the same port
        # number.
        for authority in (f"balancer:{RPC_PORT}", f"{hosts[0]}:17447", f"127.0.0.1:{RPC_PORT}"):
            self.assertEqual(self.watched_addresses(hosts[0],
                                                    ("grpc.default_authority", authority)),
                             [authority] * 3)
        self.assertEqual(self.listed_addresses(nodes[0], "gateway", "/meta/cluster",
                                               {"Host": "balancer"}),
                         [f"balancer:{RPC_PORT}"] * 3)

        # If a client connects using a host name or a seed name, the view lists the other nodes by
        # the same kind of name.
        for naming in (name_of, alias_of):
            names = [f"{naming(number)}:{RPC_PORT}" for number in range(3)]
            option = ("grpc.default_authority", names[0])
            self.expect_eventually(lambda option=option: self.watched_addresses(hosts[0], option),
                                   names)

    def test_direct_clients_learn_ipv6_addresses(self):
        hosts = [f"[{ipv6_address_of(number)}]" for number in range(2)]
        network.ip("address", "add", f"{ipv6_address_of(98)}/64", "dev", network.BRIDGE, "nodad")
        for number in range(2):
            self.network.machine(number).run(
                "ip", "address", "add", f"{ipv6_address_of(number)}/64", "dev", "eth0", "nodad")
        self.start_cluster(hosts)
        self.expect_eventually(lambda: self.watched_addresses(hosts[0]),
                               [f"{host}:{RPC_PORT}" for host in hosts])


class LoopbackListener(AddressTest):
    def check_report(self, process, role):
        process.rpc_host = name_of(0)
        process.start(wait=False)

        def readiness():
            process.assert_running()
            return process.readyz(role).split("\n")
        self.expect_eventually(lambda: readiness()[0], "loopback-only")
        self.assertIn("set rpc_addr to 0.0.0.0", readiness()[1])
        logged = harness.wait_for(
            lambda: process.log_fields("listening only on loopback, but the seeds are remote"),
            "the log line")
        self.assertEqual([fields["rpc_addr"] for fields in logged], [f"db0:{RPC_PORT}"])

    def test_a_node_reports_that_its_name_resolves_to_loopback(self):
        self.check_report(self.node(0, *seed_flags(map(name_of, range(3)))), "shardhost")

    def test_a_standalone_role_reports_that_its_name_resolves_to_loopback(self):
        self.check_report(self.role(0, "admin", *seed_flags([name_of(1)])), "admin")


class DistantGossip(AddressTest):
    def test_a_standalone_role_registers_with_a_distant_gossip_process(self):
        flags = (*seed_flags([address_of(0)]), *keys.Keys().secret)
        processes = [self.role(0, "gossip", *flags), self.role(1, "admin", *flags)]
        for number, process in enumerate(processes):
            process.machine = self.network.machine(number)
        network.delay(*processes, round_trip_ms=500)
        harness.start_all(*processes)


if __name__ == "__main__":
    network.main()
