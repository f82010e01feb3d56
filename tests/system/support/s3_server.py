"""Runs OpenStack Swift with its S3 API on 127.0.0.1 as an S3 server for tests.

  Usage: s3_server.py DIR PORT

The server also uses PORT + 100, PORT + 200, PORT + 300 and PORT + 400, and stores its data in DIR.
It is ready when PORT responds, which takes 3 to 7 seconds. The access key is test:tester and the
secret key is testing. Listings return 7 entries per page. All child processes are killed when this
process exits."""
import ctypes
import os
import pwd
import sys

from swift.common import utils, wsgi
from swift.common.ring import RingBuilder

HOST = "127.0.0.1"
PORTS = {"proxy": 0, "account": 100, "container": 200, "object": 300, "memcached": 400}

CONFIG = """\
[DEFAULT]
bind_ip = {host}
bind_port = {port}
workers = 0
user = {user}
swift_dir = {root}
devices = {root}/devices
mount_check = false
fallocate_reserve = 0

[pipeline:main]
pipeline = {filters} {role}-server

[app:{role}-server]
use = egg:swift#{role}
account_autocreate = true

[filter:cache]
use = egg:swift#memcache
memcache_servers = {host}:{memcached}

[filter:tempauth]
use = egg:swift#tempauth
user_test_tester = testing .admin

[filter:s3api]
use = egg:swift#s3api
max_bucket_listing = 7

[filter:bulk]
use = egg:swift#bulk

[filter:slo]
use = egg:swift#slo
"""


def write_ring(root, role, port):
    """Writes a ring with two partitions, one replica and one device."""
    ring = RingBuilder(1, 1, 0)
    ring.add_dev(dict(id=0, region=1, zone=1, ip=HOST, port=port, device="d1", weight=1))
    ring.rebalance()
    ring.get_ring().save(f"{root}/{role}.ring.gz")


def run(root, role, base, user):
    """Runs the server for one role in a forked child. Does not return."""
    # Call prctl(PR_SET_PDEATHSIG, SIGKILL) so that the child is killed when its parent exits.
    ctypes.CDLL(None).prctl(1, 9)
    log = os.open(f"{root}/{role}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    if role == "memcached":
        os.execlp(role, role, "-l", HOST, "-p", str(base + PORTS[role]), "-U0", "-m16", "-t1",
                  "-u", user)
    sys.exit(wsgi.run_wsgi(f"{root}/{role}.conf", f"{role}-server", verbose=True))


def main():
    root, base = os.path.abspath(sys.argv[1]), int(sys.argv[2])
    user = pwd.getpwuid(os.getuid()).pw_name
    os.makedirs(f"{root}/devices/d1", exist_ok=True)
    with open(f"{root}/swift.conf", "w") as file:
        file.write("[swift-hash]\nswift_hash_path_suffix = test\n")
    utils.set_swift_dir(root)
    for role, offset in PORTS.items():
        if role in ("account", "container", "object"):
            write_ring(root, role, base + offset)
        with open(f"{root}/{role}.conf", "w") as file:
            filters = "cache s3api tempauth bulk slo" if role == "proxy" else ""
            file.write(CONFIG.format(host=HOST, port=base + offset, user=user, root=root, role=role,
                                     filters=filters, memcached=base + PORTS["memcached"]))
    for role in ("memcached", "account", "container", "object", "proxy"):
        if os.fork() == 0:
            run(root, role, base, user)
    # Exit as soon as any child exits, which also kills the remaining children.
    os.wait()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main()
