"""Runs administrative commands beside live clients, and compares the cluster with a model.

No client may read another tenant's key, or an empty store in place of its own, and no permission or
quota may change unless a command names it. The commands include typing errors, reused names,
restores, and recoveries that lose a shard or revive removed users.

The seed is printed. Set NK_SEED to repeat the same commands, although their timing will differ."""

import collections
import contextlib
import dataclasses
import hashlib
import itertools
import json
import random
import shutil
import typing
import unittest
from collections.abc import Callable, Iterator

import grpc

from support import clients, etcd, harness, keys, releases
from support.cluster import Cluster
from support.sharding import shard_of

SHARDS = 2
SYSTEM_SHARD = SHARDS
DEFAULT_SHARD = shard_of(b"default", SHARDS)
STEPS = 1500 if harness.LONG else 120
KEYSPACES = ("shop", "blog", "wiki")
USERS = ("api", "worker", "viewer", "agent")
STATES = ("ready", "no-record", "no-data", "other-data")
QUOTAS = (1 << 20, 2 << 20, 3 << 20)
NO_QUOTA = (1 << 64) - 1

# Every write of a test step stores a unique value under this key, which all users may read.
KEY = b"data/owner"
PREFIXES = ("", "data/")

# The result of a read that has failed. An empty store has the value None.
ERROR = "error"
REJECTIONS = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.ALREADY_EXISTS,
              grpc.StatusCode.FAILED_PRECONDITION)


class Record(typing.NamedTuple):
    instance: int
    quota: int


class Data(typing.NamedTuple):
    instance: int
    value: str | None = None


class User(typing.NamedTuple):
    token: str
    keyspace: str
    instance: int
    read: tuple[str, ...] = ("",)
    write: tuple[str, ...] = ("",)


@dataclasses.dataclass
class Model:
    """The contents of the system shard and of the data shards, by name."""

    records: dict[str, Record] = dataclasses.field(default_factory=dict)
    users: dict[str, User] = dataclasses.field(default_factory=dict)
    data: dict[str, Data] = dataclasses.field(default_factory=dict)

    # The keyspaces that an import or a restore can overwrite only with `replace`.
    written: set[str] = dataclasses.field(default_factory=set)

    # The keyspace "default" is never written, so it is listed only once its shard has lost data.
    has_lost_default: bool = False

    def copy(self) -> "Model":
        return Model(dict(self.records), dict(self.users), dict(self.data), set(self.written),
                     self.has_lost_default)

    def state(self, name: str) -> str | None:
        if name not in self.records:
            return "no-record" if name in self.data else None
        if name not in self.data:
            return "no-data"
        return "ready" if self.records[name].instance == self.data[name].instance else "other-data"

    def value_for(self, user: User) -> str | None:
        data = self.data.get(user.keyspace)
        return data.value if data and data.instance == user.instance else ERROR

    def fill(self, name: str, data: Data) -> None:
        self.data[name] = data
        self.written.add(name)

    def drop_data(self, name: str) -> None:
        self.data.pop(name, None)
        self.written.discard(name)

    def reopen_shard(self, shard: int, keeps_data: bool = False) -> None:
        self.has_lost_default |= shard == DEFAULT_SHARD
        for name in names_in(shard, () if keeps_data else self.data):
            self.drop_data(name)


def names_in(shard: int, names: typing.Iterable[str]) -> list[str]:
    return [name for name in names if shard_of(name.encode(), SHARDS) == shard]


class OwnershipTest(unittest.TestCase):
    """Each command changes self.model within changing(), checks that the cluster accepts the
    command if and only if the model does, and returns whether it was accepted."""

    def setUp(self) -> None:
        self.directory = harness.make_directory(self._testMethodName[5:45])
        (self.directory / "backups").mkdir()
        self.keys = keys.Keys()
        self.start_cluster()
        self.numbers = itertools.count(1)
        self.model = Model()
        self.backups: dict[str, Model] = {}
        self.saved: Model | None = None

        # The model after each command. The cluster has completed the commands up to `completed`.
        self.history = [self.model.copy()]
        self.completed = 0

        # Every credential that was ever issued keeps its client, like a forgotten program.
        self.clients: dict[str, tuple[User, etcd.Client]] = {}
        self.live_values: set[str | None] = set()
        self.live_error: BaseException | None = None
        self.live = contextlib.ExitStack()
        self.live.enter_context(harness.repeating(self.run_live_client))

    def tearDown(self) -> None:
        self.live.close()

    def start_cluster(self, release: releases.Release | None = None) -> None:
        flags = keys.settings(backup__target=self.directory / "backups", raft__retained_log_bytes=0,
                              raft__segment_bytes="4MiB", lsm__memtable_bytes="1MiB")
        self.cluster = Cluster(self, *flags, size=1, shards=SHARDS, credentials=self.keys)
        self.node, = self.cluster.nodes
        if release:
            self.node.command_path = release.server
        self.cluster.start()

    # ---- Clients ----

    def read(self, token: str, key: bytes = KEY) -> str | None:
        try:
            found = self.clients[token][1].call("Range", key=key).kvs
        except grpc.RpcError:
            return ERROR
        return found[0].value.decode() if found else None

    def run_live_client(self) -> None:
        """A read may fail at any time, but may return only a value that its own keyspace had
        during the call. The write never fills an empty keyspace, which the model would miss."""
        if not self.clients:
            return
        issued = list(self.clients.values())
        user, client = random.choice(random.choice((issued, issued[-6:])))
        first = self.completed
        value = self.read(user.token)
        allowed = {model.value_for(user) for model in self.history[first:]}
        if value not in allowed | {ERROR}:
            self.live_error = AssertionError(f"{user} has read {value!r} instead of {allowed}")
            raise self.live_error
        self.live_values.add(value)
        with contextlib.suppress(grpc.RpcError):
            client.call("Txn", compare=[{"key": KEY, "result": "GREATER", "version": 0}],
                        success=[{"request_put": {"key": b"data/live"}}])

    def new_token(self) -> str:
        return f"token-{next(self.numbers):032}"

    def issue(self, name: str, user: User) -> None:
        self.model.users[name] = user
        if user.token not in self.clients:
            self.clients[user.token] = user, etcd.Client(
                self, self.node.endpoint, [("token", user.token)], self.keys.channel)

    # ---- Comparison with the model ----

    @contextlib.contextmanager
    def changing(self, *description: object) -> Iterator[None]:
        """Encloses the call to the cluster, after self.model has been changed."""
        print(len(self.history), *description, flush=True)
        self.history.append(self.model.copy())
        yield
        self.completed = len(self.history) - 1
        if self.live_error:
            raise self.live_error
        listed = clients.retry(lambda: self.cluster.admin("ListUsers")).users
        self.assertEqual(
            {user.name: (user.keyspace.name, user.admin or user.operator, [*user.read, *user.write],
                         tuple(map(bytes.decode, user.keyspace.read)),
                         tuple(map(bytes.decode, user.keyspace.write)), user.keyspace.quota_bytes)
             for user in listed},
            {"anonymous": ("", False, [], (), (), 0)} |
            {name: (user.keyspace, False, [], user.read, user.write,
                    self.model.records[user.keyspace].quota)
             for name, user in self.model.users.items()})

    def observe(self) -> tuple[dict, dict]:
        listing = clients.retry(lambda: self.cluster.admin("ListKeyspaces", waits_for_shards=True))
        return ({each.name: (STATES[each.state], each.quota_bytes) for each in listing.keyspaces},
                {token: (self.read(token), self.read(token, b"private")) for token in self.clients})

    def expect_model(self) -> None:
        """Waits until the gateway has loaded the users, and checks every keyspace and client."""
        model = self.model
        reads = dict.fromkeys(self.clients, (ERROR, ERROR))
        for user in model.users.values():
            value = model.value_for(user)
            reads[user.token] = value, None if value != ERROR and "" in user.read else ERROR
        expected = ({name: (model.state(name), model.records.get(name, Record(0, 0)).quota)
                     for name in model.records | model.data} |
                    ({"default": ("no-data", 0)} if model.has_lost_default else {}), reads)
        self.maxDiff = None
        try:
            harness.wait_for(lambda: self.live_error or self.observe() == expected, "the model", 30)
        except harness.WaitTimeout:
            self.assertEqual(self.observe(), expected)
        if self.live_error:
            raise self.live_error

    def call(self, is_valid: bool, method: str, **fields: object) -> bool:
        shown = {name: value for name, value in fields.items() if name != "token_sha256"}
        with self.changing(method, shown, "valid" if is_valid else "invalid"):
            self.assertEqual(self.try_call(method, **fields) is None, is_valid)
        return is_valid

    def try_call(self, method: str, **fields: object) -> str | None:
        """Returns the message if the cluster rejects the call."""
        try:
            self.cluster.admin(method, **fields)
        except grpc.RpcError as error:
            if error.code() not in REJECTIONS:
                raise
            return error.details()
        return None

    def ctl(self, is_valid: bool, *words: object) -> bool:
        with self.changing(*words, "valid" if is_valid else "invalid"):
            result = self.cluster.ctl(*words)
            self.assertIn(result.returncode, (0,) if is_valid else (1, 2), result)
        return is_valid

    # ---- Keyspaces ----

    def is_half_created(self, name: str) -> bool:
        """Returns whether a keyspace is in the state that an interrupted creation leaves."""
        return self.model.state(name) == "no-data" and not self.users_of(name)

    def create(self, name: str, quota: int = 0) -> bool:
        is_valid = (name not in self.model.records and name not in self.model.written or
                    self.is_half_created(name))
        if is_valid:
            record = self.model.records.get(name) or Record(next(self.numbers), 0)
            self.model.records[name] = Record(record.instance, quota or record.quota)
            self.model.data[name] = Data(record.instance)
        return self.call(is_valid, "CreateKeyspace", name=name, quota_bytes=quota)

    def set_keyspace(self, name: str, quota: int = 0, adopt: bool = False) -> bool:
        model = self.model
        is_valid = model.state(name) is not None
        if is_valid:
            record = model.records.get(name) or Record(model.data[name].instance, 0)
            model.records[name] = Record(record.instance, (quota or record.quota) % NO_QUOTA)
            if adopt:
                model.data[name] = Data(record.instance, model.data.get(name, Data(0)).value)
        return self.call(is_valid, "SetKeyspace", name=name, quota_bytes=quota, adopt_data=adopt)

    def delete(self, name: str) -> bool:
        is_valid = self.model.state(name) is not None and not self.users_of(name)
        if is_valid:
            self.model.records.pop(name, None)
            self.model.drop_data(name)
        return self.call(is_valid, "DeleteKeyspace", name=name)

    def import_keys(self, name: str, replace: bool) -> bool:
        number = next(self.numbers)
        value = f"import {number}"
        is_valid = replace or name not in self.model.written
        if is_valid:
            record = self.model.records.setdefault(name, Record(number, 0))
            self.model.fill(name, Data(record.instance, value))
        key = {"key": KEY, "value": value.encode(), "create_revision": 2, "mod_revision": 2,
               "version": 1}
        steps = ({"step": "START"}, {"step": "ADD", "keys": [key]},
                 {"step": "FINISH", "previous_keys": 1})
        with self.changing("import", name, "replace" if replace else "", is_valid):
            self.assertEqual(is_valid, all(
                self.try_call("ImportKeyspace", name=name, import_id=number, replace=replace,
                              **step) is None for step in steps))
        return is_valid

    def write(self, name: str) -> bool:
        self.expect_model()
        user = self.model.users.get(name)
        if user is None:
            return False
        value = f"{user.keyspace} {next(self.numbers)}"
        is_valid = bool(user.write) and self.model.value_for(user) != ERROR
        if is_valid:
            self.model.fill(user.keyspace, Data(user.instance, value))
        with self.changing(name, "writes", value, is_valid):
            with contextlib.nullcontext() if is_valid else self.assertRaises(grpc.RpcError):
                self.clients[user.token][1].call("Put", key=KEY, value=value.encode())
        return is_valid

    # ---- Users ----

    def users_of(self, keyspace: str) -> list[str]:
        return [name for name, user in self.model.users.items() if user.keyspace == keyspace]

    def add_user(self, name: str, keyspace: str, prefix: str = "") -> bool:
        token = self.new_token()
        is_valid = name not in self.model.users and keyspace in self.model.records
        if is_valid:
            self.issue(name, User(token, keyspace, self.model.records[keyspace].instance,
                                  (prefix,), (prefix,)))
        return self.call(
            is_valid, "AddUser", name=name, token_sha256=hashlib.sha256(token.encode()).digest(),
            keyspace={"name": keyspace, "read": [prefix.encode()], "write": [prefix.encode()]})

    def set_user(self, name: str, option: str, value: str) -> bool:
        """Uses norikvctl, because it is norikvctl that preserves the other permissions."""
        user = self.model.users.get(name)
        is_valid = user is not None and (option != "keyspace" or value == user.keyspace)
        if is_valid and option != "keyspace":
            self.model.users[name] = user._replace(write=()) if option == "no-write" else \
                user._replace(**{option: (value,)})
        return self.ctl(is_valid, "user", "set", name, f"--{option}",
                        *(() if option == "no-write" else (value,)))

    def rotate(self, name: str) -> bool:
        token = self.new_token()
        is_valid = name in self.model.users
        if is_valid:
            self.issue(name, self.model.users[name]._replace(token=token))
        return self.call(is_valid, "RotateUser", name=name,
                         token_sha256=hashlib.sha256(token.encode()).digest())

    def remove_user(self, name: str) -> bool:
        return self.call(self.model.users.pop(name, None) is not None, "RemoveUser", name=name)

    def apply(self, described: str, quota: int | None, name: str, keyspace: str,
              prefix: str | None) -> bool:
        """Applies a file with one keyspace, and one user that may have another keyspace."""
        self.expect_model()
        model, old = self.model, self.model.users.get(name)
        token = old.token if old else self.new_token()
        token_file = self.directory / "user.token"
        token_file.touch(0o600)
        token_file.write_text(token)
        prefixes = {} if prefix is None else {"read": prefix, "write": prefix}
        (self.directory / "tenants.yaml").write_text(json.dumps({
            "keyspaces": {described: {} if quota is None else {"quota": quota}},
            "users": {name: {"keyspace": keyspace, "token_file": token_file.name, **prefixes}}}))
        is_valid = ((model.state(described) in (None, "ready") or self.is_half_created(described))
                    and (keyspace == described or model.state(keyspace) == "ready") and
                    (old is None or old.keyspace == keyspace and
                     (prefix is not None or old.read == old.write == ("",))))
        if is_valid:
            record = model.records.get(described) or Record(next(self.numbers), 0)
            model.records[described] = record if quota is None else record._replace(quota=quota)
            model.data.setdefault(described, Data(record.instance))
            self.issue(name, User(token, keyspace, model.records[keyspace].instance,
                                  (prefix or "",), (prefix or "",)))
        return self.ctl(is_valid, "apply", self.directory / "tenants.yaml")

    # ---- Backups ----

    def back_up(self) -> str:
        with self.changing("backup"):
            backup = self.cluster.back_up()
        self.backups[backup] = self.model.copy()
        return backup

    def restore(self, backup: str, source: str, target: str | None = None,
                replace: bool = False) -> bool:
        model, saved, name = self.model, self.backups[backup], target or source
        record = saved.records.get(source)
        is_valid = source in saved.data and (replace or name not in model.written)

        # Without --as, the backup's keys must be known to belong to the keyspace.
        if is_valid and target is None:
            is_valid = (saved.state(source) == "ready" and
                        model.records.get(name, record).instance == record.instance)
        if is_valid:
            instance = record.instance if target is None else next(self.numbers)
            model.records.setdefault(name, Record(instance, record.quota if record else 0))
            model.fill(name, Data(model.records[name].instance, saved.data[source].value))
        return self.ctl(is_valid, "restore", backup, "--keyspace", source,
                        *(("--as", target) if target else ()),
                        *(("--replace", "--yes") if replace else ()))

    def restore_shard(self, backup: str, shard: int, replace: bool = True) -> bool:
        model, saved = self.model, self.backups[backup]
        model.reopen_shard(shard, keeps_data=not replace)
        for name in names_in(shard, saved.records):
            model.records.setdefault(name, saved.records[name])
        for name in names_in(shard, saved.data):
            if name not in model.written:
                model.fill(name, saved.data[name])
        return self.ctl(True, "restore", backup, "--shards", str(shard),
                        *(("--replace", "--yes") if replace else ("--keep-existing",)))

    # ---- Recoveries ----

    def stop(self) -> None:
        self.assertEqual(self.node.stop(), 0)

    def truncate_log(self, shard: int) -> None:
        """Writes until the current log has been deleted, so that it cannot rebuild a shard."""
        segments = list(self.node.data_dir.glob("raft/*.log"))
        key = self.cluster.new_key(shard % SHARDS).encode()

        def is_truncated() -> bool:
            self.cluster.call("put", key=key, value=bytes(500_000))
            return not any(segment.exists() for segment in segments)
        harness.wait_for(is_truncated, "the log to be truncated")
        self.cluster.call("delete", key=key)

    def lose_shard(self, shard: int) -> bool:
        """Corrupts the only replica of a shard, and reopens the shard without its data."""
        if shard == SYSTEM_SHARD:
            self.model.records.clear()
            self.model.users.clear()
        self.model.reopen_shard(shard)
        with self.changing("lose shard", shard):
            self.truncate_log(shard)
            self.stop()
            (self.node.data_dir / f"lsm/shard-{shard}/manifest").write_bytes(b"corrupt" * 100)
            self.node.start(wait=False)
            harness.wait_for(lambda: [
                (each["shard"], each["action"]) for each in self.cluster.wait_for_success(
                    "recover")["unavailable"]] == [(shard, "skip_corrupt")], "the plan")
            self.cluster.json("recover", "--confirm", "--discard-corrupt")
            if shard != SYSTEM_SHARD:
                self.cluster.wait_for_success("accept", "--shards", str(shard), "--yes")
            self.cluster.wait_healthy()
        return True

    def save_disk(self) -> bool:
        with self.changing("save the disk"):
            self.stop()
            shutil.rmtree(self.directory / "disk", ignore_errors=True)
            shutil.copytree(self.node.data_dir, self.directory / "disk",
                            ignore=shutil.ignore_patterns("run"))
            self.cluster.start().wait_healthy()
        self.saved = self.model.copy()
        return True

    def roll_back(self) -> bool:
        """Returns all shards to the saved disk, like a recovery from an outdated survivor."""
        self.model = self.saved.copy()
        with self.changing("roll back the disk"):
            self.stop()
            shutil.rmtree(self.node.data_dir)
            shutil.copytree(self.directory / "disk", self.node.data_dir)
            self.cluster.start().wait_healthy()
        return True

    # ---- Sequences ----

    def add_tenant(self, keyspace: str, user: str, quota: int = QUOTAS[0]) -> bool:
        return self.create(keyspace, quota) and self.add_user(user, keyspace) and self.write(user)

    def reuse_name(self, keyspace: str, user: str) -> bool:
        for name in self.users_of(keyspace):
            self.remove_user(name)
        return self.delete(keyspace) and self.add_tenant(keyspace, user, QUOTAS[1])

    def listed_states(self) -> dict[str, str]:
        listed = self.cluster.wait_for_success("keyspace", "list")["keyspaces"]
        return {each["name"]: each["state"] for each in listed}

    def expect_states(self, **states: str) -> None:
        self.expect_model()
        listed = self.listed_states()
        listed.pop("default", None)
        self.assertEqual(listed, states)


class Remedies(OwnershipTest):
    def test_no_record(self) -> None:
        self.assertTrue(self.add_tenant("shop", "api") and self.add_tenant("blog", "worker"))
        self.lose_shard(SYSTEM_SHARD)
        self.expect_states(shop="no-record", blog="no-record")
        self.assertFalse(self.create("shop") or self.add_user("api", "shop") or
                         self.apply("shop", None, "api", "shop", None) or self.set_keyspace("shpo"))
        backup = self.back_up()
        self.assertTrue(self.set_keyspace("shop", QUOTAS[2]) and self.add_user("api", "shop"))
        self.expect_states(shop="ready", blog="no-record")

        # A keyspace that is restored without a record is protected like any other.
        self.assertTrue(self.restore(backup, "blog", "blog", replace=True))
        self.assertTrue(self.add_user("worker", "blog"))
        self.expect_states(shop="ready", blog="ready")
        self.lose_shard(shard_of(b"blog", SHARDS))
        self.expect_model()
        self.assertFalse(self.restore(backup, "blog"))

    def test_no_data(self) -> None:
        names = names_in(0, (f"shop{number}" for number in range(20)))[:3]
        for name in names:
            self.assertTrue(self.add_tenant(name, name))
        backup = self.back_up()
        self.lose_shard(0)
        restored, imported, emptied = names
        self.assertTrue(self.set_keyspace(restored, QUOTAS[1]))
        self.assertFalse(self.create(restored) or self.write(restored) or
                         self.apply(restored, None, restored, restored, None))
        self.expect_states(**dict.fromkeys(names, "no-data"))
        self.assertTrue(self.restore(backup, restored) and self.import_keys(imported, False) and
                        self.set_keyspace(emptied, adopt=True))
        self.expect_states(**dict.fromkeys(names, "ready"))

    def test_a_keyspace_without_data_or_users_can_be_created_again(self) -> None:
        created, applied = names_in(0, (f"shop{number}" for number in range(20)))[:2]
        self.assertTrue(self.create(created, QUOTAS[0]) and self.create(applied))

        # The second recovery finds only the corrupt replica that the first has created.
        for _ in range(2):
            self.lose_shard(0)
        self.assertTrue(self.create(created) and self.apply(applied, None, "api", applied, None))
        self.expect_states(**{created: "ready", applied: "ready"})

    def test_other_data(self) -> None:
        names = names_in(0, (f"shop{number}" for number in range(20)))[:3]
        for name in names:
            self.assertTrue(self.add_tenant(name, name))
        earlier = self.back_up()
        for name in names:
            self.assertTrue(self.reuse_name(name, name))
        later = self.back_up()
        self.restore_shard(earlier, 0)
        self.expect_states(**dict.fromkeys(names, "other-data"))
        replaced, deleted, adopted = names
        self.assertIn(self.model.data[adopted].value,
                      self.cluster.ctl("keyspace", "scan", adopted).stdout)

        # The newest backup has the record of the later tenant, but the keys of the earlier one.
        for backup in (earlier, self.back_up()):
            self.assertFalse(self.restore(backup, replaced, replace=True))
        self.assertTrue(self.restore(later, replaced, replace=True) and
                        self.remove_user(deleted) and self.delete(deleted) and
                        self.set_keyspace(adopted, adopt=True))
        self.expect_states(**{replaced: "ready", adopted: "ready"})

    def test_a_revived_user_cannot_read_its_successor(self) -> None:
        self.assertTrue(self.add_tenant("shop", "api"))
        self.save_disk()
        self.assertTrue(self.reuse_name("shop", "worker"))
        backup = self.back_up()
        self.roll_back()
        self.restore_shard(backup, shard_of(b"shop", SHARDS))
        self.expect_states(shop="other-data")


class NewCluster(OwnershipTest):
    def default_client(self) -> etcd.Client:
        token = self.keys.root_file.read_text("ascii").strip()
        return etcd.Client(self, self.node.endpoint, [("token", token)], self.keys.channel)

    def expect_default_to_be_lost(self) -> None:
        client = self.default_client()
        for method in ("Range", "Put"):
            with self.assertRaisesRegex(grpc.RpcError, "has lost its data"):
                clients.retry(lambda method=method: client.call(method, key=KEY))
        self.assertEqual(self.listed_states(), {"default": "no-data"})

    def test_a_lost_default_keyspace_is_rejected(self) -> None:
        unwritten = self.back_up()
        self.default_client().call("Put", key=KEY)
        self.lose_shard(DEFAULT_SHARD)
        self.expect_default_to_be_lost()
        lost = self.back_up()
        self.cluster.json("keyspace", "set", "default", "--adopt-data", "--yes")
        adopted = self.back_up()
        self.default_client().call("Put", key=KEY)
        self.assertEqual(self.listed_states(), {"default": "ready"})

        self.restore_shard(unwritten, DEFAULT_SHARD)
        self.expect_default_to_be_lost()
        self.cluster.json("keyspace", "delete", "default", "--yes")
        self.assertFalse(self.default_client().call("Range", key=KEY).kvs)

        # A new cluster inherits the loss, but only from a backup that was made after it.
        self.start_cluster()
        self.cluster.json("restore", lost)
        self.expect_default_to_be_lost()
        for backup in (unwritten, adopted):
            self.start_cluster()
            self.cluster.json("restore", backup)
            self.default_client().call("Put", key=KEY)

    def test_a_deleted_name_can_be_created_after_a_full_restore(self) -> None:
        self.cluster.json("keyspace", "create", "shop")
        self.cluster.json("keyspace", "delete", "shop", "--yes")
        backup = self.back_up()
        self.start_cluster()
        self.cluster.json("restore", backup)
        self.assertEqual(self.listed_states(), {})
        self.cluster.json("keyspace", "create", "shop")
        harness.wait_for(lambda: self.listed_states() == {"shop": "ready"}, "the keyspace")

    def test_an_inherited_name_is_not_restored_to_its_successor(self) -> None:
        self.assertTrue(self.add_tenant("shop", "api"))
        backup = self.back_up()
        self.start_cluster()
        self.cluster.json("restore", backup, "--keyspace", "shop")
        self.cluster.json("restore", backup, "--keyspace", "shop", "--replace", "--yes")
        self.cluster.json("keyspace", "delete", "shop", "--yes")
        self.cluster.json("keyspace", "create", "shop")
        self.assertIn("may belong to another tenant",
                      self.cluster.ctl("restore", backup, "--keyspace", "shop").stderr)
        self.cluster.json("restore", backup, "--keyspace", "shop", "--as", "shop")


@harness.long_only("tenant-ownership")
class Upgrade(OwnershipTest):
    def setUp(self) -> None:
        """Upgrades a cluster in which `self.owned` has a user and data, `self.unwritten` has only a
        user, and `self.unowned` has only data."""
        super().setUp()
        self.stop()
        self.start_cluster(releases.last())
        names = names_in(0, (f"shop{number}" for number in range(20)))[:3]
        self.owned, self.unwritten, self.unowned = names
        for name in names:
            self.model.records[name], self.model.data[name] = Record(0, 0), Data(0)
            self.history.append(self.model.copy())
            self.completed = len(self.history) - 1
            self.assertTrue(self.add_user(name, name))
        for name in (self.owned, self.unowned):
            token = self.model.users[name].token
            harness.wait_for(lambda token=token: self.read(token) != ERROR, "the user")
            self.model.fill(name, Data(0, name))
            with self.changing(name, "writes"):
                self.clients[token][1].call("Put", key=KEY, value=name.encode())
        self.remove_user(self.unowned)
        self.earlier = self.back_up()
        self.stop()
        self.node.command_path = releases.current().server
        self.cluster.start().wait_for_success("keyspace", "set", self.owned)

    def test_a_keyspace_without_users_gets_a_record(self) -> None:
        self.expect_model()
        self.assertTrue(self.add_user("api", self.unowned))
        self.expect_model()
        self.start_cluster()
        self.cluster.json("restore", self.earlier, "--restore-users", "--yes")
        harness.wait_for(lambda: self.listed_states()[self.unowned] == "ready", "the record", 30)

    def test_a_lost_keyspace_is_rejected(self) -> None:
        self.assertTrue(self.set_keyspace(self.unowned))
        self.lose_shard(0)
        self.expect_model()
        self.assertTrue(self.restore(self.earlier, self.owned) and
                        self.set_keyspace(self.unwritten, adopt=True))
        self.expect_states(**{self.owned: "ready", self.unwritten: "ready",
                              self.unowned: "no-data"})
        self.assertTrue(self.apply(self.unowned, None, "api", self.unowned, None))
        self.expect_model()

    def test_a_revived_record_of_a_deleted_name_is_not_ready(self) -> None:
        self.assertTrue(self.remove_user(self.unwritten) and self.delete(self.unwritten))
        self.cluster.json("restore", self.earlier, "--shards", "0", "--keep-existing")
        self.assertEqual(self.listed_states()[self.unwritten], "no-data")


class RandomCommands(OwnershipTest):
    def test_random_commands(self) -> None:
        harness.print_replay_command()
        choices = random.Random(harness.SEED)
        pick = choices.choice

        def typed(names: tuple[str, ...]) -> str:
            name = pick(names)
            return name[::-1] if choices.random() < 0.1 else name

        def keyspace() -> str:
            return typed(KEYSPACES)

        def backup() -> str:
            return pick(list(self.backups)[-4:])

        def apply() -> bool:
            described = keyspace()
            return self.apply(described, pick((None, 0, *QUOTAS)), typed(USERS),
                              pick((described, keyspace())), pick((None, *PREFIXES)))

        def set_user() -> bool:
            option = pick(("read", "write", "no-write", "keyspace"))
            return self.set_user(typed(USERS), option,
                                 keyspace() if option == "keyspace" else pick(PREFIXES))

        commands: dict[str, tuple[int, Callable[[], object]]] = {
            "create": (3, lambda: self.create(keyspace(), pick((0, *QUOTAS)))),
            "set": (6, lambda: self.set_keyspace(keyspace(), pick((0, NO_QUOTA, *QUOTAS)),
                                                 choices.random() < 0.2)),
            "delete": (2, lambda: self.delete(keyspace())),
            "reuse": (3, lambda: self.reuse_name(keyspace(), typed(USERS))),
            "import": (3, lambda: self.import_keys(keyspace(), pick((False, True)))),
            "write": (4, lambda: self.write(pick(USERS))),
            "add user": (9, lambda: self.add_user(typed(USERS), keyspace(), pick(PREFIXES))),
            "set user": (3, set_user),
            "rotate": (2, lambda: self.rotate(typed(USERS))),
            "remove user": (2, lambda: self.remove_user(typed(USERS))),
            "apply": (4, apply),
            "backup": (3, self.back_up),
            "restore": (5, lambda: self.restore(backup(), keyspace(),
                                                pick((None, None, keyspace())),
                                                choices.random() < 0.8)),
            "restore shard": (2, lambda: self.restore_shard(backup(), choices.randrange(SHARDS),
                                                            choices.random() < 0.7)),
            "lose data": (1, lambda: self.lose_shard(choices.randrange(SHARDS))),
            "lose users": (1, lambda: self.lose_shard(SYSTEM_SHARD)),
            "save disk": (1, self.save_disk),
            "roll back": (1, self.roll_back),
        }
        for name, user in zip(KEYSPACES, USERS):
            self.assertTrue(self.add_tenant(name, user))
        self.back_up()
        self.save_disk()

        # Shuffling a deck makes every kind of command occur, whatever the seed.
        deck = [name for name, (weight, _) in commands.items() for _ in range(weight)]
        outcomes: collections.Counter[tuple[str, bool]] = collections.Counter()
        for step in range(STEPS):
            if step % len(deck) == 0:
                choices.shuffle(deck)
            name = deck[step % len(deck)]
            outcomes[name, bool(commands[name][1]())] += 1

            # Without this wait, the next command meets a gateway whose users are outdated.
            if choices.random() < 0.4:
                self.expect_model()
        self.expect_model()
        print("outcomes:", dict(outcomes), "live values:", len(self.live_values))
        self.assertTrue(self.live_values - {ERROR, None})


if __name__ == "__main__":
    harness.main()
