"""Creates the tenants for the tests of the usage of keyspaces."""

from support.cluster import Cluster


def add_tenant(cluster: Cluster, name: str, *grants: str, quota: str = "") -> str:
    """Adds a keyspace and a user of the same name, and returns the user's token."""
    limit = ("--quota", quota) if quota else ()
    return cluster.json("user", "add", name, "--keyspace", name, *limit, *grants)["token"]
