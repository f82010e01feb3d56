"""Checks that the commands, flags, settings, routes, metrics, files and containers mentioned in the
documentation exist."""

import functools
import re
import shlex
import subprocess
import unittest

import yaml

from support import harness

DOCS = harness.SOURCE / "deploy/docs"
DOCUMENTS = ("README.md", ".github/*.md", "deploy/**/*.md", "deploy/prometheus/alerts.yml",
             "common/config/README.md", "services/ctl/README.md")
OTHER_PROGRAMS = r"\b(apt-get|ccache|cmake|cpack|ctest|curl|docker|etcd|etcdctl|helm|"\
    r"kubectl|norikv-sim|npx|podman|protoc|python3|systemctl)\b"
# The documentation mentions these flags without their command.
COMPOSE_FLAGS = {"--volumes", "--wait"}
ETCD_FLAGS = {"--cacert", "--cert", "--endpoints", "--key", "--user", "--quota-backend-bytes",
              "--initial-cluster", "--initial-advertise-peer-urls", "--bump-revision",
              "--mark-compacted", "--name"}
# The changelog and the migration guide mention these settings.
REMOVED_SETTINGS = {"cluster.hash_tags", "limits.idempotency_max_per_shard", "limits.inflight_max"}


def without_former_names(text):
    """Removes the "Before" column from tables that list renames, because the old names no longer
    exist."""
    return re.sub(r"(?m)^\| Kind \| Before \| Now \|\n(?:\|.*\n)+",
                  lambda table: re.sub(r"(?m)^(\|[^|]*\|)[^|]*\|", r"\1", table[0]), text)


def without_etcdctl_column(text):
    return re.sub(r"(?m)^\| etcdctl \| norikvctl \|\n(?:\|.*\n)+",
                  lambda table: re.sub(r"(?m)^\|[^|]*", "", table[0]), text)


def documents():
    for pattern in DOCUMENTS:
        for path in harness.SOURCE.glob(pattern):
            yield path, without_etcdctl_column(without_former_names(path.read_text("utf-8")))


def code():
    """Yields (path, text) for each line of a code block, except for command output, and for each
    inline code span."""
    for path, text in documents():
        for number, part in enumerate(text.split("```")):
            if part.startswith("console\n"):
                snippets = re.findall(r"(?m)^\$ (.*)", part)
            elif number % 2:
                snippets = part.replace("\\\n", "").splitlines()
            else:
                snippets = re.findall(r"`([^`]+)`", part)
            for snippet in snippets:
                yield path, snippet.split(" #")[0].strip()


def named(pattern):
    return {name for _, snippet in code() for name in re.findall(pattern, snippet)}


@functools.cache
def output(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


def server_help():
    return output(harness.program("server"), "--help")


def manual_of(command):
    """Returns the help text of a command, followed by the help texts that it refers to."""
    text = output(harness.CTL, "help", command)
    return text + "".join(output(harness.CTL, *words.split())
                          for words in re.findall(r"see (?:norikvctl )?([a-z ]*--help)", text))


class Commands(unittest.TestCase):
    def test_each_command_of_norikvctl_and_its_options_exist(self):
        lines = {line for _, text in documents() for line in re.findall(
            r"(?m)(?:^|`|exec \w+ |-- )norikvctl (?!help|[a-z-]+: )([a-z]+[^`\n|;#]*)", text)}
        self.assertGreater(len(lines), 15)
        for line in lines:
            with self.subTest(line):
                manual = manual_of(line.split()[0])
                for option in re.findall(r"(?<= )--[a-z-]+", line):
                    self.assertIn(option, manual)

    def test_each_flag_exists(self):
        commands = re.findall(r"(?m)^  (?!help|norikvctl)([a-z][a-z-]*) ",
                              output(harness.CTL, "--help"))
        manuals = "".join((server_help(), (harness.SOURCE / "deploy/quickstart").read_text("utf-8"),
                           *map(manual_of, commands)))
        known = set(re.findall(r"--[a-z-]+", manuals)) | COMPOSE_FLAGS | ETCD_FLAGS
        for path, snippet in code():
            # For third-party commands, check only the arguments that follow a NoriKV program.
            if re.search(OTHER_PROGRAMS, snippet):
                snippet = "".join(re.findall(r" norikv(?:ctl|-[a-z]+) .*",
                                             snippet.split(" -t ")[0]))
            self.assertLessEqual(set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", snippet)), known, path)

    def test_each_server_command_line_is_valid(self):
        lines = named(r"^norikv-server (--node-id [^$[]*?)(?: 2>.*| --print-config.*)?$")
        self.assertGreater(len(lines), 1)
        for line in lines:
            output(harness.program("server"), *shlex.split(line), "--print-config")

    def test_each_configuration_example_is_valid(self):
        directory = harness.make_directory("examples")
        # helm_test.py, patroni_test.py and kube_apiserver_test.py check the examples for Helm,
        # Patroni and `norikvctl apply`.
        examples = [block for _, text in documents()
                    for block in re.findall(r"(?s)```yaml\n(?!# Helm values|# patroni)(.*?)```",
                                            text)
                    if "scrape_configs" not in block and not block.startswith("keyspaces:")]
        self.assertGreater(len(examples), 4)
        for number, example in enumerate(examples):
            file = directory / f"{number}.yaml"
            file.write_text(example, "utf-8")
            output(harness.program("server"), "--config", file, "--node-id", "node0",
                   "--data-dir", "data", "--print-config")


class Links(unittest.TestCase):
    """The test tidy.links checks the targets and anchors of all Markdown links."""

    def test_each_alert_links_to_the_section_that_describes_it(self):
        guide = (DOCS / "troubleshooting.md").read_text("utf-8")
        described = {
            alert: "deploy/docs/troubleshooting.md#" +
            re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
            for heading, alerts in re.findall(r"(?m)^### (.*)\n\nAlerts?: (.*)", guide)
            for alert in re.findall(r"\w+", alerts)}
        alerts = yaml.safe_load((DOCS.parent / "prometheus/alerts.yml").read_text("utf-8"))
        self.assertEqual({rule["alert"]: rule["annotations"]["runbook"]
                          for group in alerts["groups"] for rule in group["rules"]}, described)

    def test_index_links_to_every_page(self):
        index = (DOCS / "README.md").read_text("utf-8")
        pages = {str(page.relative_to(DOCS)) for page in DOCS.glob("**/*.md")} - {"README.md"}
        self.assertLessEqual(pages, set(re.findall(r"\]\((.*?)\)", index)))


class Names(unittest.TestCase):
    def test_each_setting_exists(self):
        keys = set(re.findall(r"(?m)^  ([a-z_]+(?:\.[a-z_0-9]+)*) ", server_help()))
        keys |= set(re.findall(r"; alias ([\w.]+)", server_help()))
        sections = "|".join({key.split(".")[0] for key in keys if "." in key})
        used = named(rf"(?<![\w./-])(?:{sections})\.[a-z_0-9]+(?![\w./-])")
        self.assertGreater(len(used), 20)
        files = (".c", ".crt", ".h", ".json", ".key", ".log", ".pem", ".secret", ".token")
        values = yaml.safe_load((DOCS.parent / "helm/norikv/values.yaml").read_text("utf-8"))
        used -= {f"{section}.{key}" for section, nested in values.items()
                 if isinstance(nested, dict) for key in nested}
        self.assertEqual({key for key in used - keys if not key.endswith(files)}, REMOVED_SETTINGS)
        variables = {"NORIKV_" + key.upper().replace(".", "_") for key in keys}
        variables |= set(re.findall(r"NORIKV_\w+", server_help() + output(harness.CTL, "--help")
                                    + output(harness.CTL, "lock", "--help")))
        self.assertEqual(named(r"\bNORIKV_[A-Z0-9_]*[A-Z0-9]\b") - variables,
                         # Kubernetes sets these variables.
                         {"NORIKV_PORT", "NORIKV_SERVICE_HOST"})

    def test_each_file_exists(self):
        tops = "base|common|deploy|grafana|prometheus|proto|services|tests"
        for path, snippet in code():
            for name in re.findall(rf"(?<![\w./-])(?:{tops})/[\w./*-]*\w", snippet):
                self.assertTrue([*harness.SOURCE.glob(name), *path.parent.glob(name)],
                                f"{path}: {name}")

    def test_each_container_image_and_port_exists(self):
        services = {}
        for path in (harness.SOURCE / "deploy/compose").glob("*.yaml"):
            for name, service in yaml.safe_load(path.read_text("utf-8"))["services"].items():
                services.setdefault(name, []).extend(service.get("ports", []))
        containers = named(r"(?:\.yaml exec |--no-deps |\bcompose_)([a-z]+\d*)")
        self.assertLessEqual({"gateway0", "shardhost0"}, containers)
        self.assertLessEqual(containers, set(services))
        dockerfile = (harness.SOURCE / "deploy/docker/Dockerfile").read_text("utf-8")
        self.assertLessEqual(named(r"docker build .*--target (\w+)"),
                             set(re.findall(r" AS (\w+)", dockerfile)))
        guide = (DOCS / "how-to/containers.md").read_text("utf-8")
        published = {port.rsplit(":", 1)[0] for each in services.values() for port in each}
        self.assertLessEqual(set(re.findall(r"https?://(127.0.0.1:\d+)", guide)), published)

    def test_the_container_in_the_readme_serves_plain_http_only_on_loopback(self):
        """compose_test.py runs the commands, but it is a long test."""
        clients, name = re.search(r"(?m)^(?:CLIENTS=(\w+) )?docker compose -f (\S+) up",
                                  (harness.SOURCE / "README.md").read_text("utf-8")).groups()
        path = harness.SOURCE / name
        settings = (path.parent / f"{clients or 'secure'}.env").read_text("utf-8")
        self.assertNotRegex(settings, "NORIKV_TLS_|NORIKV_AUTH_REQUIRED")
        self.assertEqual(yaml.safe_load(path.read_text("utf-8"))["services"]["norikv"]["ports"],
                         ["127.0.0.1:7447:7447", "127.0.0.1:8080:8080"])


class RunningNode(harness.NodeTest):
    def test_each_route_responds(self):
        # etcd_json_test.py checks the routes under /v3.
        routes = {re.sub(r"^/kv/({key})?$", "/kv/greeting", route) for route in named(
            r"(?:^|(?:GET|HEAD|PUT|DELETE) |https?://[\w.]+:8\d+)"
            r"(/(?!/|etc/|proc|run/|sys/|tmp|usr|v3|var/)[\w/{}]*)")}
        self.assertLessEqual({"/", "/health/quick", "/meta/targets", "/kv/greeting"}, routes)

        # These routes need a body or parameters, but their errors show that they exist.
        for method, route in (("POST", "/batch"), ("POST", "/txn"), ("GET", "/watch")):
            routes.remove(route)
            self.assertEqual(self.node.http("gateway", method, route).status, 400)
        for route in routes:
            if route.startswith("/kv/"):
                self.assertEqual(self.node.http("gateway", "PUT", route, b"x").status, 200)
            harness.wait_for(lambda r=route: self.node.http("gateway", "GET", r).status == 200,
                             f"{route} to respond", 20)

    def test_each_metric_is_exported(self):
        self.assertEqual(self.node.http("gateway", "PUT", "/kv/a", b"x").status, 200)
        used = named(r"^(?:admin|disk|gateway|gossip|kv|lsm|norikv|process|raft|shardhost|swim|wal)"
                     r"_[a-z_]+(?=$|\{)")
        used -= {"disk_balance", "disk_full", "gateway_grpc", "norikv_client"}

        # A single node has no peer, so monitoring_test.py checks this metric on three nodes.
        used.remove("shardhost_clock_offset_seconds")
        self.assertGreater(len(used), 60)
        self.assertEqual(self.node.http("gateway", "POST", "/v3/kv/put", b'{"key": "YQ=="}').status,
                         200)
        page = "".join(self.node.http("gateway", "GET", route).body.decode()
                       for route in ("/metrics", "/metrics/keyspaces"))
        self.assertEqual(used - set(re.findall(r"# TYPE (\w+)", page)), set())


if __name__ == "__main__":
    harness.main()
