"""Tests encrypted backups, the handling of unauthenticated backups, and temporary S3
credentials."""

import hashlib
import itertools
import os

import grpc
from google.protobuf import wrappers_pb2

from support import backups, clients, harness, keys
from support.faulty_s3 import FaultyS3

OLD_KEY, NEW_KEY = "11" * 32, "22" * 32
FORGED_TOKEN = "f" * 64

# The field numbers of Manifest.users and Manifest.anonymous.
MANIFEST_USERS, MANIFEST_ANONYMOUS = 4, 8


def sha256(data):
    return hashlib.sha256(data).digest()


def with_new_checksum(manifest):
    return manifest[:-32] + sha256(manifest[:-32])


def parse_varint(message):
    """Returns the first number of the message, and the rest."""
    end = next(i for i in itertools.count() if message[i] < 0x80) + 1
    return sum((byte & 0x7f) << 7 * i for i, byte in enumerate(message[:end])), message[end:]


def parse_fields(message):
    """Returns the number and the value of each length-delimited field, and skips varints."""
    fields = []
    while message:
        tag, message = parse_varint(message)
        size, message = parse_varint(message)
        if tag & 7 != 0:
            fields.append((tag >> 3, message[:size]))
            message = message[size:]
    return fields


def write_manifest(path, fields):
    """Replaces the fields of an unencrypted manifest."""
    body = b"".join(bytes([number << 3 | 2]) +
                    wrappers_pb2.BytesValue(value=value).SerializeToString()[1:]
                    for number, value in fields)
    path.write_bytes(with_new_checksum(path.read_bytes()[:12] + body + bytes(32)))


def write_private_file(path, *lines):
    """Replaces the file atomically, and returns its path."""
    temporary = path.with_suffix(".new")
    temporary.touch(0o600)
    temporary.write_text("".join(f"{line}\n" for line in lines))
    return temporary.replace(path)


class Encryption(backups.Test):
    def setUp(self):
        super().setUp()
        self.directory = harness.make_directory(f"{self._testMethodName[:40]}-keys")
        secret = write_private_file(self.directory / "secret", "5a" * 32)
        self.settings += (f"cluster.secret_file={secret}", "lsm.compression=none")
        self.credentials = ("--secret-file", secret)

    def key_setting(self, *lines):
        path = write_private_file(self.directory / os.urandom(4).hex(), *lines)
        return f"backup.key_file={path}"

    def restart(self, node, *lines):
        """Restarts the node with a key file that has these lines."""
        node.stop()
        if str(node.flags[-1]).startswith("backup.key_file="):
            node.flags = node.flags[:-2]
        node.flags = (*node.flags, "--set", self.key_setting(*lines))
        node.start()

    @staticmethod
    def states(cluster):
        return {name: backup["state"] for name, backup in cluster.backups().items()}

    @staticmethod
    def actions(cluster):
        return {event.get("action") for event in keys.audit(cluster.nodes[0])}

    @staticmethod
    def statuses(cluster, *tokens):
        """Reads a key with each token."""
        node = cluster.nodes[0]
        return [node.request("GET", "name", None, keys.bearer(token))[0] for token in tokens]

    def test_a_backup_reveals_nothing_and_every_change_is_detected(self):
        key_setting = self.key_setting(OLD_KEY)
        old = self.start_cluster(1, 2, key_setting)
        values = backups.Values(30, 100_000, b"private-key-")
        old.fill(values)
        old.put("name", "private-value")
        old.json("user", "set", "anonymous", "--admin", *self.credentials)
        token = old.json("user", "add", "private-user", "--admin", *self.credentials)["token"]
        backup = old.back_up()
        self.assertEqual(old.json("backup", "create")["bytes"], 0)
        old.json("backup", "delete", max(self.states(old).keys() - {backup}))

        files = {path: path.read_bytes() for path in self.files()}
        for path, data in files.items():
            for secret in (b"private-", sha256(token.encode()), values[b"private-key-0"][:32]):
                self.assertNotIn(secret, data, path)

        new = self.start_cluster(1, 2, key_setting)
        paths = list(files)
        for path, other in zip(paths, paths[1:] + paths[:1]):
            data, middle = files[path], len(files[path]) // 2
            changed = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1:]
            is_manifest = path.name == backup
            for forged in (with_new_checksum(changed) if is_manifest else changed, data[:-1],
                           files[other], None):
                path.unlink()
                if forged is not None:
                    path.write_bytes(forged)
                self.expect_error(new.ctl("restore", backup, *self.credentials), 1,
                                  "no such backup" if is_manifest and not forged else "is corrupt")
            path.write_bytes(data)
        self.assertEqual(list(new.call("scan").items), [])
        new.json("restore", backup, *self.credentials)
        self.assertEqual(new.mismatched_keys(values), [])
        self.assertEqual(self.statuses(new, token), [200])

    def test_old_backups_survive_a_rotation_and_the_loss_of_their_key(self):
        cluster = self.start_cluster(1, 2, self.key_setting(OLD_KEY))
        node, = cluster.nodes
        cluster.put("name", "first")
        cluster.json("backup", "schedule", "set", "often", "@every 1s", "--keep-last", "1")
        harness.wait_for(cluster.backups, "a scheduled backup")
        cluster.json("backup", "schedule", "pause", "often")

        # Operations run in order, so the scheduled backups have finished after the verification.
        cluster.json("backup", "verify")
        first, = cluster.backups()
        key_id = cluster.backups()[first]["key_id"]
        old_files = set(self.files())

        self.restart(node, NEW_KEY)
        for words in (("backup", "verify"), ("backup", "show", first),
                      ("restore", first, "--prefix", "")):
            self.expect_error(cluster.ctl(*words), 1, f"key {key_id}, which is not in backup.key")
        cluster.put("name", "second")
        cluster.json("backup", "schedule", "resume", "often")
        harness.wait_for(lambda: "older backups deleted" in str(cluster.json("operations")),
                         "retention to delete a backup")
        cluster.json("backup", "schedule", "delete", "often")
        self.assertEqual(self.states(cluster)[first], "locked")
        self.assertLessEqual(old_files, set(self.files()))

        self.restart(node, NEW_KEY, OLD_KEY)
        self.assertIn(f"{key_id} (line 2)", cluster.ctl("backup", "list").stdout)
        cluster.json("backup", "verify")
        cluster.json("restore", first, "--prefix", "name", "--to-prefix", "old")
        self.assertEqual(node.value_of("old"), b"first")
        self.expect_error(self.start_cluster().ctl("restore", first, *self.credentials), 1,
                          "backup.key_file is not set")

    def test_a_backup_needs_only_its_own_key(self):
        cluster = self.start_cluster(1, 2)
        node, = cluster.nodes
        cluster.put("name", "value")
        plain = cluster.back_up()

        self.restart(node, OLD_KEY)
        self.assertEqual(self.states(cluster), {plain: "unauthenticated"})
        for words in (("backup", "verify"), ("restore", plain, "--prefix", ""),
                      ("restore", plain, "--shards", "0-1", "--replace", "--yes")):
            self.expect_error(cluster.ctl(*words), 1, "is not authenticated")
            cluster.json(*words, "--allow-unauthenticated")
        self.assertLessEqual({f"Restore {plain} allow_unauthenticated=1{options}"
                              for options in (" prefix=", " shards=0-1 replace=1")},
                             self.actions(cluster))
        cluster.back_up()
        self.restart(node, NEW_KEY, OLD_KEY)
        newest = cluster.back_up()

        new = self.start_cluster(1, 2, self.key_setting(NEW_KEY))
        self.expect_error(new.ctl("restore", plain, *self.credentials), 1, "is not authenticated")
        new.json("restore", newest, *self.credentials)
        self.assertEqual(new.nodes[0].value_of("name"), b"value")

    def test_operations_continue_after_a_key_rotation(self):
        s3 = FaultyS3(self)
        self.settings = (*s3.settings, *self.settings[1:])
        old = self.start_cluster(1, 2, self.key_setting(OLD_KEY))
        values = backups.Values(30, 100_000)
        old.fill(values)
        uploads = itertools.count()

        def fail_later_uploads(method, path):
            is_upload = method == "PUT" and "/objects/" in path
            return 503 if is_upload and next(uploads) > 2 else None
        with s3.injecting(fail_later_uploads):
            operation = old.json("backup", "create", "--no-wait")["id"]
            backups.wait_until_stalled(old, operation, "copying shards")
            self.restart(old.nodes[0], NEW_KEY, OLD_KEY)
        backup = old.json("operations", str(operation))["backup_id"]
        old.destroy()

        # The backup does not need the objects that were written with the old key.
        new = self.start_cluster(1, 2, self.key_setting(NEW_KEY))
        with backups.stalled_restore(new, s3, backup, *self.credentials) as operation:
            self.restart(new.nodes[0], OLD_KEY, NEW_KEY)
        new.json("operations", str(operation))
        self.assertEqual(new.mismatched_keys(values), [])

    def test_all_nodes_need_the_key(self):
        cluster = self.create_cluster(2, 2, *self.settings)
        cluster.nodes[1].flags += ("--set", self.key_setting(OLD_KEY))
        cluster.start()
        self.expect_error(cluster.ctl("backup", "create"), 1, "have different backup keys")
        self.assertEqual(cluster.backups(), {})

    def test_users_of_an_unencrypted_backup_are_restored_only_after_a_review(self):
        old = self.start_cluster(1, 2)
        old.put("name", "value")
        token = old.json("user", "add", "alice", "--admin", *self.credentials)["token"]
        backup = old.json("backup", "create", *self.credentials)["backup_id"]
        old.destroy()

        def call_admin(cluster, method, **fields):
            client = cluster.client()
            return client.method("Admin", method)(
                client.request("Admin", method, fields), timeout=60,
                metadata=list(keys.bearer(root_token).items()))
        root_token = "r" * 32
        root_file = write_private_file(self.directory / "root", root_token)
        new = self.start_cluster(1, 2, f"auth.admin_token_file={root_file}")
        new.json("user", "list", *self.credentials)
        with self.assertRaises(grpc.RpcError):
            new.admin("ListUsers", backup_id=backup)
        reviewed = call_admin(new, "ListUsers", backup_id=backup).users_digest

        manifest, = self.files("*/backups/*")
        manifest.write_bytes(with_new_checksum(manifest.read_bytes().replace(
            sha256(token.encode()), sha256(FORGED_TOKEN.encode()))))
        operation = call_admin(new, "Restore", backup_id=backup, users_digest=reviewed)
        self.expect_error(new.ctl("operations", str(operation.id)), 1, "differ from the users")
        self.assertIn("the users were not restored",
                      new.json("restore", backup, *self.credentials)["warning"])
        self.assertEqual(self.statuses(new, root_token, FORGED_TOKEN, None), [200, 401, 401])

        new = self.start_cluster(1, 2)
        result = new.ctl("restore", backup, "--restore-users", "--yes", *self.credentials)
        self.assertRegex(result.stderr, f"alice +{sha256(FORGED_TOKEN.encode()).hex()[:32]} ")
        self.assertEqual(self.statuses(new, FORGED_TOKEN), [200])
        self.assertIn(f"Restore {backup} restore_users=1", self.actions(new))

    def test_changes_to_a_manifest_do_not_secretly_admit_anonymous_clients(self):
        old = self.start_cluster(1, 2)
        old.put("name", "value")
        old.json("user", "set", "anonymous", "--read", "public/", *self.credentials)
        backup = old.json("backup", "create", *self.credentials)["backup_id"]
        old.destroy()
        manifest, = self.files("*/backups/*")
        fields = parse_fields(manifest.read_bytes()[12:-32])
        without_users = [field for field in fields
                         if field[0] not in (MANIFEST_USERS, MANIFEST_ANONYMOUS)]
        self.assertEqual(len(without_users), len(fields) - 2)
        user = clients.stub_module("norikv.v1.admin_pb2").User
        forged = [*without_users,
                  (MANIFEST_ANONYMOUS, user(name="other", admin=True).SerializeToString())]

        def restore(forged_fields, *options):
            write_manifest(manifest, forged_fields)
            new = self.start_cluster(1, 2)
            result = new.ctl("restore", backup, *options, *self.credentials)
            self.assertEqual(result.returncode, 0, result)
            return result.stderr, self.statuses(new, None)[0]

        self.assertEqual(restore(without_users)[1], 401)
        self.assertEqual(restore(without_users, "--restore-users", "--yes")[1], 401)
        self.assertEqual(restore(forged)[1], 401)
        review, status = restore(forged, "--restore-users", "--yes")
        self.assertRegex(review, "anonymous +none +admin ")
        self.assertEqual(status, 200)

        # These users fill the list.
        padding = [(MANIFEST_USERS, user(name=f"u{i}", certificate=True).SerializeToString())
                   for i in range(10000)]
        self.assertEqual(restore(padding + fields, "--restore-users", "--yes")[1], 401)

    def test_a_forged_manifest_cannot_change_the_rows_of_a_listing(self):
        cluster = self.start_cluster(1, 2)
        cluster.put("name", "value")
        backup = cluster.back_up()
        manifest, = self.files("*/backups/*")
        (number, summary), *others = parse_fields(manifest.read_bytes()[12:-32])
        message = clients.stub_module("norikv.v1.admin_pb2").Backup
        for schedule, state in (("nightly", "good"), ("\r\x1b[2Kforged", "unreadable")):
            forged = summary + message(schedule=schedule).SerializeToString()
            write_manifest(manifest, [(number, forged), *others])
            self.assertNotIn("\x1b", cluster.ctl("backup", "list").stdout)
            listing = cluster.json("backup", "list", code=None)["backups"]
            self.assertEqual([(each["id"], each["state"]) for each in listing], [(backup, state)])


class TemporaryCredentials(backups.Test):
    def test_an_operation_waits_for_expired_credentials_to_be_renewed(self):
        s3 = FaultyS3(self)
        s3.session_token = "a" * 5000
        write_private_file(s3.credentials, "key", "secret", s3.session_token)
        cluster = self.create_cluster(1, 2, *s3.settings).start()
        cluster.put("name", "value")
        cluster.back_up()

        s3.session_token = "b" * 5000
        operation = cluster.json("backup", "create", "--no-wait")["id"]
        backups.wait_until_stalled(cluster, operation, "checking the target")
        self.assertIn("ExpiredToken; renew",
                      cluster.admin("GetOperation", id=operation).retry_reason)
        write_private_file(s3.credentials, "key", "secret", s3.session_token)
        cluster.json("operations", str(operation))


if __name__ == "__main__":
    harness.main()
