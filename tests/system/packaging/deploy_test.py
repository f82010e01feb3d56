"""Checks that the settings, versions and ports in deploy/ match the programs."""

import json
import os
import re
import subprocess
import unittest

import yaml

from support import harness

DEPLOY = harness.SOURCE / "deploy"
SETTING = r"\b(NORIKV_[A-Z0-9_]+)(?:=|: )\"?([^\s\",}]+)"


def read(pattern):
    return {str(path.relative_to(DEPLOY)): path.read_text("utf-8")
            for path in sorted(DEPLOY.glob(pattern))}


class Files(unittest.TestCase):
    def setUp(self):
        self.compose = read("compose/*")
        self.assertGreater(len(self.compose), 3)

    @staticmethod
    def version():
        return re.search(r"project\(norikv VERSION (\S+)",
                         (harness.SOURCE / "CMakeLists.txt").read_text("utf-8"))[1]

    def test_every_variable_is_a_setting_with_a_valid_value(self):
        text = subprocess.run([harness.program("server"), "--help"], capture_output=True, text=True,
                              check=True).stdout
        known = set(re.findall(r"variable (NORIKV_\w+)", text)) | {
            "NORIKV_" + key.upper().replace(".", "_")
            for key in re.findall(r"(?m)^  ([a-z_]+(?:\.[a-z_0-9]+)*) ", text)}
        for name, text in self.compose.items():
            named = set(re.findall(r"\bNORIKV_[A-Z0-9_]+", text))
            self.assertLessEqual(named, known, name)
            settings = {key: value for key, value in re.findall(SETTING, text) if "$" not in value}
            run = subprocess.run(
                [harness.program("server"), "--print-config"], capture_output=True, text=True,
                check=False, env={**os.environ, "NORIKV_DATA_DIR": "/data", "NORIKV_NODE_ID": "n",
                                  **settings})
            self.assertEqual(run.returncode, 0, f"{name}: {run.stderr}")

    def test_images_carry_the_version_of_the_programs(self):
        version = self.version()
        self.assertIn(f"ARG VERSION={version}\n", read("docker/Dockerfile")["docker/Dockerfile"])
        chart = yaml.safe_load((DEPLOY / "helm/norikv/Chart.yaml").read_text("utf-8"))
        self.assertEqual((chart["version"], chart["appVersion"]), (version, version))

    def test_cmake_configures_the_docker_build_context(self):
        copy = harness.make_directory("image-sources")
        ignored = (harness.SOURCE / ".dockerignore").read_text("utf-8")
        for name in re.findall(r"(?m)^!/(.+)", ignored):
            subprocess.run(["cp", "-r", "--parents", name, copy], cwd=harness.SOURCE, check=True)
        run = subprocess.run(["cmake", "--preset", "release"], cwd=copy, capture_output=True,
                             text=True, check=False)
        self.assertEqual(run.returncode, 0, run.stderr)

    def test_gateways_advertise_their_names_to_internal_clients(self):
        three, inside = (yaml.safe_load(self.compose[f"compose/{name}.yaml"])["services"]
                         for name in ("three-nodes", "inside"))
        self.assertEqual(inside, {
            name: {"environment": {"NORIKV_ADVERTISE_RPC_ADDR": f"{name}:7447"}}
            for name, service in three.items() if service["image"] == "norikv-gateway"})

    def test_compose_keeps_backups_on_a_named_volume_that_all_admins_share(self):
        for name in ("one-node", "three-nodes"):
            file = yaml.safe_load(self.compose[f"compose/{name}.yaml"])
            volumes = set()
            for service in file["services"].values():
                if service["image"] in ("norikv-admin", "norikv-server"):
                    directory = service["environment"].get("NORIKV_BACKUP_TARGET",
                                                           "/var/lib/norikv")
                    mounts = dict(reversed(each.split(":")[:2]) for each in service["volumes"])
                    volumes.add(mounts.get(directory))
            self.assertEqual(len(volumes), 1, name)
            self.assertIn(volumes.pop(), file["volumes"], name)

    def test_compose_builds_each_image_once_and_never_pulls_it(self):
        for name in ("one-node", "three-nodes"):
            services = yaml.safe_load(self.compose[f"compose/{name}.yaml"])["services"].values()
            self.assertCountEqual([each["image"] for each in services if "build" in each],
                                  {each["image"] for each in services}, name)
            for service in services:
                self.assertEqual(service.get("pull_policy"), "never", service)

    def test_only_the_secrets_container_mounts_the_volume_with_the_ca_key(self):
        for name in ("one-node", "three-nodes", "monitoring"):
            services = yaml.safe_load(self.compose[f"compose/{name}.yaml"])["services"]
            for service, definition in services.items():
                volumes = [each.split(":")[0] for each in definition["volumes"]]
                self.assertEqual("secrets" in volumes, service == "secrets", f"{name}: {service}")

    def test_grafana_has_no_administrator_with_a_default_password(self):
        services = yaml.safe_load(self.compose["compose/monitoring.yaml"])["services"]
        self.assertLessEqual({"GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION": "true",
                              "GF_AUTH_DISABLE_LOGIN_FORM": "true",
                              "GF_AUTH_BASIC_ENABLED": "false"}.items(),
                             services["grafana"]["environment"].items())

    def test_grafana_finds_prometheus_and_the_dashboards(self):
        services = yaml.safe_load(self.compose["compose/monitoring.yaml"])["services"]
        mounted = {inner: DEPLOY / "compose" / outer for service in services.values()
                   for outer, inner, *_ in (each.split(":") for each in service["volumes"])
                   if outer.startswith(".")}
        self.assertTrue((mounted["/etc/prometheus"] / "prometheus.yml").exists())

        def provisioned(kind, key):
            path, = (mounted["/etc/grafana/provisioning"] / kind).iterdir()
            only, = yaml.safe_load(path.read_text("utf-8"))[key]
            return only
        source = provisioned("datasources", "datasources")
        port = services["prometheus"]["ports"][0].split(":")[-1]
        self.assertEqual(source["url"], f"http://prometheus:{port}")
        directory = provisioned("dashboards", "providers")["options"]["path"]
        dashboards = {f"{directory}/{path.name}": json.loads(path.read_text("utf-8"))
                      for path in mounted[directory].iterdir()}
        home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
        self.assertIn(home, dashboards)
        self.assertEqual({panel["datasource"]["uid"] for each in dashboards.values()
                          for panel in each["panels"]}, {source["uid"]})


if __name__ == "__main__":
    harness.main()
