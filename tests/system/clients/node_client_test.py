"""Tests the package, the documentation and the adapters of the TypeScript client. The conformance
suite checks its behavior during failures."""

import concurrent.futures
import json
import os
import pathlib
import re
import shutil
import subprocess
import threading
import unittest
import urllib.request

from support import harness, manifests, node_client
from support.cluster import Cluster
from support.keys import Keys

PROGRAMS = pathlib.Path(__file__).parent / "node"
MANUAL = harness.SOURCE / "deploy/docs/how-to/typescript.md"


def code_blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", page.read_text("utf-8"))


def make_project(name):
    project = node_client.make_project(harness.make_directory(name),
                                       manifests.npm_packages(PROGRAMS))
    for path in PROGRAMS.glob("*.mjs"):
        shutil.copy(path, project)
    return project


def run(directory, *command, **variables):
    result = subprocess.run(command, cwd=directory, env={**os.environ, **variables}, text=True,
                            stdout=subprocess.PIPE, check=False, timeout=3 * harness.TIMEOUT_S)
    assert result.returncode == 0, result.stdout
    return result.stdout


class Package(unittest.TestCase):
    def test_unit_tests(self):
        run(node_client.build(), "npm", "test")

    def test_the_lock_files_name_no_registry(self):
        for directory in (node_client.SOURCE, PROGRAMS, manifests.SCHEMA):
            self.assertNotIn('"resolved"', (directory / "package-lock.json").read_text("utf-8"))


class Documentation(harness.NodeTest):
    def save(self, path, code):
        path.write_text(code.replace("127.0.0.1:7447", self.node.rpc_address), "utf-8")

    def test_readme_in_an_empty_project(self):
        readme = node_client.SOURCE / "README.md"
        project = harness.make_directory("readme")
        shutil.copy(node_client.build() / node_client.PACKAGE, project)
        run(project, "sh", "-ec", *code_blocks(readme, "sh"), npm_config_audit="false",
            npm_config_prefer_offline="true")
        self.save(project / "hello.mjs", *code_blocks(readme, "js"))
        command, output = code_blocks(readme, "console")[0].removeprefix("$ ").split("\n", 1)
        self.assertEqual(run(project, *command.split()), output)

    def test_manual(self):
        project = make_project("manual")
        self.save(project / "manual.mts", "".join(code_blocks(MANUAL, "ts")))
        self.save(project / "common.cts", """
            import {Client} from "norikv-client";
            const kv = new Client({endpoints: "127.0.0.1:7447"});
            kv.get("visits").then(entry => console.log(`${entry?.value}`)).then(() => kv.close());
            """)
        node_client.compile_typescript(project, "manual.mts", "common.cts")

        # Keyv 5.6 writes these entries. The manual replaces that of alice before it renames them.
        old_entries = {"keyv/keyv/keyv:a": '{"value":":base64:YmFy"}',
                       "keyv/profiles/profiles:alice": '{"value":"outdated"}',
                       "keyv/profiles/profiles:bob": '{"value":"::b"}'}
        for key, value in old_entries.items():
            self.assertEqual(self.node.ctl("put", "--ttl", "1h", key, value).returncode, 0)
        self.save(project / "keyv.mjs", """
            import assert from "node:assert/strict";
            import {Keyv} from "keyv";
            import {Client} from "norikv-client";
            import {KeyvStore} from "norikv-client/keyv";
            using kv = new Client({endpoints: "127.0.0.1:7447"});
            const list = namespace =>
              Array.fromAsync(new Keyv({store: new KeyvStore(kv), namespace}).iterator());
            assert.deepEqual(await list(), [["a", Buffer.from("bar")]]);
            assert.deepEqual(await list("keyv"), []);
            const {alice, ...others} = Object.fromEntries(await list("profiles"));
            assert.notEqual(alice, "outdated");
            assert.deepEqual(others, {bob: ":b"});
            assert.ok((await kv.get("keyv/profiles/bob")).ttlMs <= 3_600_000);
            """)
        self.assertEqual(run(project, "node", "manual.mjs"),
                         "colors/green = green\ncolors/red = red\n")
        self.assertEqual(run(project, "node", "common.cjs"), "1\n")
        run(project, "node", "keyv.mjs")


class Adapters(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.project = make_project("adapters")
        keys = Keys()
        cls.cluster = Cluster(cls, shards=4, credentials=keys)
        cls.cluster.bootstrap()
        cls.options = json.dumps({"endpoints": cls.cluster.addresses(), "token": keys.root,
                                  "tls": {"caFile": str(keys.ca)}})

    def test_adapter_suites(self):
        print(run(self.project, "../node_modules/.bin/vitest", "run", "--no-cache",
                  f"--testTimeout={harness.TIMEOUT_S}000", f"--hookTimeout={harness.TIMEOUT_S}000",
                  NK_CLIENT_OPTIONS=self.options))

    def test_express_keeps_users_logged_in_while_each_node_is_killed(self):
        app = self.enterContext(subprocess.Popen(
            harness.with_parent_death_signal("node", "express-app.mjs"), cwd=self.project,
            env={**os.environ, "NK_CLIENT_OPTIONS": self.options}, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True))
        self.addCleanup(app.kill)
        port = int(app.stdout.readline())
        visits = dict.fromkeys(("alice", "bob", "carol"), 0)
        stopping = threading.Event()

        def browse(user):
            browser = urllib.request.build_opener(urllib.request.ProxyHandler({}),
                                                  urllib.request.HTTPCookieProcessor)

            def get(path):
                with browser.open(f"http://127.0.0.1:{port}/{path}") as response:
                    return response.read().decode()
            get(f"login/{user}")
            while not stopping.wait(0.05):
                self.assertEqual([get("visit"), get("show")], [f"{user} {visits[user] + 1}"] * 2)
                visits[user] += 1

        def wait_for_visits():
            before = dict(visits)
            harness.wait_for(lambda: [user.result() for user in users if user.done()]
                             or all(visits[user] > before[user] + 2 for user in visits), "visits")

        pool = self.enterContext(concurrent.futures.ThreadPoolExecutor(len(visits)))
        self.addCleanup(stopping.set)
        users = [pool.submit(browse, user) for user in visits]
        for node in self.cluster.nodes:
            self.cluster.restore_redundancy()
            wait_for_visits()
            node.kill()
            wait_for_visits()
        stopping.set()
        for user in users:
            user.result()
        app.kill()
        # Express only logs an error that occurs while it saves a session.
        self.assertEqual(app.stdout.read(), "")


if __name__ == "__main__":
    harness.main()
