"""Renders the Helm chart with various values and checks the objects. kubernetes_test.py installs
the chart on a real cluster."""

import base64
import functools
import json
import re
import shutil
import subprocess
import unittest

import yaml

from support import harness, manifests

DEPLOY = harness.SOURCE / "deploy"
PRODUCTION = ("--values", str(manifests.CHART / "values-production.yaml"))
VARIANTS = {
    "default": (),
    "production": (*PRODUCTION, "--set", "zones.enabled=true,image.pullSecrets={registry}"),
    "plaintext": ("--set", "plaintext=true,monitoring.serviceMonitor.enabled=true"),
    "existing secrets": (*PRODUCTION, "--set",
                         "auth.existingSecret=own-auth,tls.existingSecret=own-tls"),
    "tenants": ("--set", "tenants.keyspaces.shop.quota=8589934592,tenants.existingSecret=own",
                "--set", "tenants.users.shop.keyspace=shop,tenants.users.shop.token_file=t"),
    "backup volume": ("--set", "backup.volume.enabled=true,backup.schedule=@daily"),
    "s3": ("--set", "backup.s3.url=s3://bucket/prefix,backup.s3.existingSecret=own-s3",
           "--set", "backup.s3.endpoint=https://s3.example.com,backup.existingKeySecret=own-key"),
    "s3-role": ("--set", "backup.s3.url=s3://bucket,backup.s3.roleArn=arn:aws:iam::1:role/backup",
                "--set", "backup.s3.stsEndpoint=https://sts.example.com"),
    "s3-agent": ("--set", "backup.s3.url=s3://bucket,backup.s3.existingCaSecret=own-ca",
                 "--set", "backup.s3.containerCredentialsUrl=https://agent.example.com/v1"),
}


def setUpModule():
    if shutil.which("helm") is None:
        raise unittest.SkipTest('requires helm; see "Kubernetes" in tests/README.md')


def helm(*words):
    return subprocess.run(["helm", *words], capture_output=True, text=True, check=False)


def template(*flags, chart=manifests.CHART):
    return helm("template", "norikv", chart, "--namespace", "db", "--kube-version", "1.35.0",
                *flags)


@functools.cache
def _render(flags, chart):
    result = template(*flags, chart=chart)
    assert result.returncode == 0, result.stderr
    return result.stdout


def render(flags, *kinds, chart=manifests.CHART):
    """Returns the objects of the given kinds, or all objects if no kind is given."""
    return [each for each in yaml.safe_load_all(_render(flags, chart))
            if each and (not kinds or each["kind"] in kinds)]


def pods(flags):
    """Returns the pod template of each role."""
    templates = [each["spec"]["template"] for each in render(flags, "StatefulSet", "Deployment")]
    return {each["spec"]["containers"][0]["name"]: each for each in templates}


def mounted_secrets(pod_spec):
    """Returns the name of the Secret that provides each mounted file."""
    volume, = (each for each in pod_spec["volumes"] if each["name"] == "secrets")
    return {item["path"]: source["secret"]["name"] for source in volume["projected"]["sources"]
            if "secret" in source for item in source["secret"]["items"]}


def mounted_tokens(pod):
    volume, = [volume for volume in pod["volumes"] if volume["name"] == "secrets"]
    return {source["serviceAccountToken"]["path"] for source in volume["projected"]["sources"]
            if "serviceAccountToken" in source}


def value_of(variable, flags):
    """Returns the value that Kubernetes would give to an environment variable."""
    if "value" in variable:
        return variable["value"]
    if reference := variable["valueFrom"].get("configMapKeyRef"):
        data, = (each["data"] for each in render(flags, "ConfigMap")
                 if each["metadata"]["name"] == reference["name"])
        return data[reference["key"]]
    fields = {"metadata.name": "pod", "status.podIP": "10.0.0.1"}
    return fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "label")


def print_config(flags, role):
    """Runs the program of a role with --print-config, and returns its output."""
    container, = pods(flags)[role]["spec"]["containers"]
    environment = {"NORIKV_DATA_DIR": "/var/lib/norikv"} | {
        each["name"]: value_of(each, flags) for each in container["env"]}
    result = subprocess.run(
        [harness.program(role), *container.get("args", ()), "--print-config"],
        env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout


class Chart(unittest.TestCase):
    def test_lint_finds_no_problems(self):
        for flags in ((), PRODUCTION):
            result = helm("lint", "--strict", "--kube-version", "1.27.0", manifests.CHART, *flags)
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_shardhosts_require_separate_machines_unless_a_trial_opts_out(self):
        shardhost = pods(())["shardhost"]
        term, = shardhost["spec"]["affinity"]["podAntiAffinity"][
            "requiredDuringSchedulingIgnoredDuringExecution"]
        self.assertEqual(term, {"topologyKey": "kubernetes.io/hostname",
                                "labelSelector": {"matchLabels": shardhost["metadata"]["labels"]}})
        trial = pods(("--set", "shardhost.requireSeparateMachines=false"))
        self.assertEqual([role for role, pod in trial.items() if "affinity" in pod["spec"]], [])

    def test_all_pods_listen_on_all_interfaces(self):
        for variant in ("default", "plaintext"):
            for role in harness.ROLES:
                config = yaml.safe_load(print_config(VARIANTS[variant], role))
                self.assertEqual((config["rpc_addr"], config["http_addr"]),
                                 ("0.0.0.0:7447", "0.0.0.0:8080"), f"{variant} {role}")

    def test_all_objects_match_their_schemas(self):
        objects = [each for flags in VARIANTS.values() for each in render(flags)]
        self.assertEqual(manifests.schema_errors(objects), [])

    def test_the_schemas_reject_a_wrong_type_and_a_misspelled_field(self):
        first, second = render((), "StatefulSet")
        first["spec"]["replicas"] = "three"
        second["spec"]["template"]["spec"]["containers"][0]["livenessProbe"]["period"] = 1
        wrong_type, misspelled = manifests.schema_errors([first, second])
        self.assertIn("replicas must be integer", wrong_type)
        self.assertIn("livenessProbe/period is unknown", misspelled)

    def test_invalid_values_are_rejected(self):
        for assignments, message in (
                ("shardhost.replica=5", "replica"),
                ("shardhost.replicas=2", "replicas"),
                ("networkPolicy.clients=all", "clients"),
                ("backup.schedule=@daily", "backup.schedule requires"),
                ("backup.s3.url=s3://b", "requires backup.s3.existingSecret"),
                ("backup.s3.url=s3://b,backup.s3.existingSecret=s,backup.volume.enabled=true",
                 "mutually exclusive"),
                ("plaintext=true,tls.existingSecret=s", "plaintext disables TLS"),
                ("tls.certManager.enabled=true", "issuerRef.name is required")):
            result = template("--set", assignments)
            self.assertNotEqual(result.returncode, 0, assignments)
            self.assertIn(message, result.stderr)
        self.assertIn("zones.enabled requires",
                      template("--set", "zones.enabled=true", "--kube-version", "1.33.0").stderr)

    def expect_schema_error(self, assignment, message):
        with self.subTest(assignment):
            result = template("--set", "backup.volume.enabled=true", "--set", assignment)
            self.assertNotEqual(result.returncode, 0)
            self.assertRegex(result.stderr, f"(?s)schema.*{message}")

    def test_an_unknown_setting_is_rejected(self):
        for assignment, name in (("settings.limits.max_stalenes_ms=1", "max_stalenes_ms"),
                                 ("settings.limit.max_staleness_ms=1", "limit"),
                                 ("settings.backup.s3.regoin=a", "regoin"),
                                 ("settings.log=debug", "log"),
                                 ("settings.log.level.name=debug", "level")):
            self.expect_schema_error(assignment, name)
        for role in harness.ROLES:
            self.expect_schema_error(f"{role}.settings.log.levle=warn", "levle")

    def test_every_documented_setting_is_accepted(self):
        names = re.findall(r"(?m)^### `(.*)`$",
                           (DEPLOY / "docs/reference/settings.md").read_text("utf-8"))
        flags = ("--set", ",".join(f"admin.settings.{name}=1" for name in names))
        container, = pods(flags)["admin"]["spec"]["containers"]
        self.assertCountEqual(container["args"][1::2], [f"{name}=1" for name in names])

    def test_the_image_repository_may_have_a_port_but_no_tag(self):
        for repository in ("norikv:0.9.0", "reg/norikv:0.9.0", "reg:5000/norikv:0.9.0"):
            self.expect_schema_error(f"image.repository={repository}", "repository")
        flags = ("--set", "image.repository=reg:5000/team/norikv,image.tag=v1")
        self.assertEqual(pods(flags)["admin"]["spec"]["containers"][0]["image"],
                         "reg:5000/team/norikv:v1")

    def test_the_backup_schedule_must_have_the_form_of_a_cron_expression(self):
        for schedule in ("daily", "@monthly", "@every 10", "@every 0m", "30 2 * *",
                         "0 30 2 * * *", "30 2 * * MON"):
            self.expect_schema_error(f"backup.schedule={schedule}", "schedule")
        for schedule in ("@hourly", "@weekly", "@every 10m", "30 2 * * *", r"*/5  0\,12 * * 1-5"):
            result = template("--set", f"backup.volume.enabled=true,backup.schedule={schedule}")
            self.assertEqual(result.returncode, 0, result.stderr)

    def test_a_job_applies_the_tenants_beside_their_credentials(self):
        self.assertNotIn("norikv-tenants", [each["metadata"]["name"] for each in render(())])
        config, job = (each for each in render(VARIANTS["tenants"], "ConfigMap", "Job")
                       if each["metadata"]["name"] == "norikv-tenants")
        self.assertEqual(yaml.safe_load(config["data"]["tenants.yaml"]),
                         {"keyspaces": {"shop": {"quota": 8 << 30}},
                          "users": {"shop": {"keyspace": "shop", "token_file": "t"}}})
        pod = job["spec"]["template"]["spec"]
        container, = pod["containers"]
        self.assertEqual(container["args"][:2],
                         ["apply", container["volumeMounts"][-1]["mountPath"] + "/tenants.yaml"])
        self.assertEqual(pod["volumes"][-1]["projected"]["sources"],
                         [{"configMap": {"name": "norikv-tenants"}}, {"secret": {"name": "own"}}])

    def test_the_programs_accept_their_settings_and_find_their_files(self):
        for name, flags in VARIANTS.items():
            for role, pod in pods(flags).items():
                with self.subTest(name, role=role):
                    container, = pod["spec"]["containers"]
                    config = print_config(flags, role)
                    variables = {each["name"] for each in container["env"]} - {"NORIKV_ADDR"}
                    self.assertLessEqual({each for each in variables if each.startswith("NORIKV_")},
                                         set(re.findall(r"NORIKV_\w+", config)))
                    files = re.findall(r"/etc/norikv/secrets/([\w.-]+)", json.dumps(container))
                    self.assertEqual(set(files), {*mounted_secrets(pod["spec"]),
                                                  *mounted_tokens(pod["spec"])})

    def test_only_the_admin_pod_has_a_token_for_the_source_of_s3_credentials(self):
        for variant, audience in (("s3-role", "sts.amazonaws.com"),
                                  ("s3-agent", "pods.eks.amazonaws.com")):
            specs = {role: pod["spec"] for role, pod in pods(VARIANTS[variant]).items()}
            self.assertEqual([role for role, spec in specs.items() if mounted_tokens(spec)],
                             ["admin"])
            self.assertIn(f'"audience": "{audience}"', json.dumps(specs["admin"]["volumes"]))
            self.assertIn(specs["admin"]["serviceAccountName"],
                          [each["metadata"]["name"]
                           for each in render(VARIANTS[variant], "ServiceAccount")])

    def test_the_settings_of_a_role_take_precedence_and_affect_only_its_pods(self):
        values = harness.make_directory("values") / "values.yaml"
        values.write_text("settings: {raft: {entry_cache_entries_per_shard: 2000000},\n"
                          "           log: {level: warn}}\n"
                          "admin: {settings: {log: {level: debug}}}\n")
        for role in harness.ROLES:
            config = print_config(("--values", values), role)
            self.assertRegex(config, r"entry_cache_entries_per_shard\W+2000000")
            self.assertRegex(config, r"level\W+" + ("debug" if role == "admin" else "warn"))
        changed = pods(("--set", "gateway.settings.log.level=warn,shardhost.replicas=5"))
        self.assertEqual([role for role, pod in pods(()).items() if pod != changed[role]],
                         ["gateway"])

    def test_the_alias_of_a_setting_is_accepted(self):
        for scope in ("shardhost.", ""):
            flags = ("--set", f"{scope}settings.raft.snapshot_log_bytes=32MiB")
            self.assertRegex(print_config(flags, "shardhost"), r"entry_cache_bytes\W+32MiB")

    def test_each_role_sizes_itself_to_the_memory_limit_of_its_container(self):
        for role, pod in pods(()).items():
            limit = pod["spec"]["containers"][0]["resources"]["limits"]["memory"]
            config = print_config(("--set", f"settings.memory.limit_bytes={limit}B"), role)
            self.assertRegex(config, r"block_cache_bytes: \w+ +# default")

    def test_a_bootstrap_requires_all_shardhosts(self):
        for count in (3, 5):
            self.assertRegex(print_config(("--set", f"shardhost.replicas={count}"), "shardhost"),
                             rf"bootstrap_expect\W+{count}\b")

    def test_a_global_setting_that_a_default_would_override_is_rejected(self):
        values = yaml.safe_load((manifests.CHART / "values.yaml").read_text("utf-8"))
        for role in harness.ROLES:
            for section, settings in values[role]["settings"].items():
                for key in settings:
                    name = f"settings.{section}.{key}"
                    self.assertIn(f"{name} would be overridden by {role}.{name}",
                                  template("--set", f"{name}=0").stderr)
        result = template("--set", "settings.server.stop_delay_ms=10000")
        self.assertEqual(result.returncode, 0, result.stderr)

    def test_the_default_requests_leave_one_of_two_cores_free(self):
        millicores = sum(
            each["spec"]["replicas"] * int(container["resources"]["requests"]["cpu"].rstrip("m"))
            for each in render((), "StatefulSet", "Deployment")
            for container in each["spec"]["template"]["spec"]["containers"])
        self.assertLessEqual(millicores, 1000)

    def test_the_grace_period_allows_a_graceful_shutdown(self):
        flags = ("--set", "gateway.settings.server.stop_delay_ms=90000",
                 "--set", "shardhost.stopTimeoutSeconds=70")
        for role, pod in pods(flags).items():
            # The constants are STOP_TIMEOUT_MS and FINISH_TIMEOUT_MS in services/program/role.c.
            self.assertGreater(pod["spec"]["terminationGracePeriodSeconds"],
                               10 + 1 + {"gateway": 90, "shardhost": 70}.get(role, 0), role)

    def test_each_role_mounts_only_the_secrets_that_it_needs(self):
        shared = {"cluster.secret", "metrics.token"}
        self.assertEqual(
            {role: set(mounted_secrets(pod["spec"])) for role, pod in pods(()).items()},
            {"gateway": shared | {"admin.token", "ca.crt", "tls.crt", "tls.key"},
             "shardhost": shared | {"ca.crt"}, "gossip": shared, "admin": shared})

    def test_existing_secrets_replace_the_generated_secrets(self):
        flags = VARIANTS["existing secrets"]
        self.assertEqual(render(flags, "Secret"), [])
        self.assertEqual(set(mounted_secrets(pods(flags)["gateway"]["spec"]).values()),
                         {"own-auth", "own-tls"})

    def test_both_kinds_of_certificate_have_all_names(self):
        flags = ("--set", "tls.extraNames={kv.example.com},tls.extraAddresses={192.0.2.1}")
        names = {"norikv", "norikv.db", "norikv.db.svc", "norikv.db.svc.cluster.local", "localhost",
                 "kv.example.com", "127.0.0.1", "192.0.2.1"}
        secret, = (each for each in render(flags, "Secret")
                   if each["metadata"]["name"] == "norikv-tls")
        text = subprocess.check_output(["openssl", "x509", "-noout", "-ext", "subjectAltName"],
                                       input=base64.b64decode(secret["data"]["tls.crt"])).decode()
        self.assertEqual(set(re.findall(r"(?:DNS|Address):([\w.]+)", text)), names)

        flags += ("--set", "tls.certManager.enabled=true,tls.certManager.issuerRef.name=internal")
        spec, = (each["spec"] for each in render(flags, "Certificate"))
        self.assertEqual({*spec["dnsNames"], *spec["ipAddresses"]}, names)
        self.assertEqual(spec["issuerRef"], {"name": "internal", "kind": "Issuer"})
        self.assertEqual(spec["secretName"],
                         mounted_secrets(pods(flags)["gateway"]["spec"])["tls.key"])
        self.assertEqual([each["metadata"]["name"] for each in render(flags, "Secret")],
                         ["norikv-auth"])

    def test_each_seed_is_a_service_with_a_stable_address(self):
        services = {each["metadata"]["name"]: each["spec"] for each in render((), "Service")}
        seeds, = (each["value"] for each in pods(())["admin"]["spec"]["containers"][0]["env"]
                  if each["name"] == "NORIKV_CLUSTER_SEED_NODES")
        for seed in seeds.split(","):
            self.assertNotIn("clusterIP", services[seed.split(":")[0]])

    def test_only_an_external_service_has_a_traffic_policy(self):
        for kind, expected in (("ClusterIP", None), ("LoadBalancer", "Local")):
            flags = ("--set", f"service.type={kind},service.externalTrafficPolicy=Local")
            service, = (each["spec"] for each in render(flags, "Service")
                        if each["metadata"]["name"] == "norikv")
            self.assertEqual(service.get("externalTrafficPolicy"), expected)

    def test_no_port_is_open_to_all_sources(self):
        for flags in VARIANTS.values():
            for policy in render(flags, "NetworkPolicy"):
                for rule in policy["spec"]["ingress"]:
                    self.assertTrue(rule.get("from"), policy)

    def test_the_example_in_the_guide_keeps_the_default_clients(self):
        example, = re.findall(r"(?s)```yaml\n(# Helm values\nnetworkPolicy:.*?)```",
                              (DEPLOY / "docs/how-to/kubernetes.md").read_text("utf-8"))
        values = harness.make_directory("example") / "values.yaml"
        values.write_text(example)
        default, extended = (each["spec"]["ingress"][0]["from"]
                             for flags in ((), ("--values", values))
                             for each in render(flags, "NetworkPolicy")
                             if each["metadata"]["name"] == "norikv-clients")
        self.assertEqual(extended[:-2], default)
        self.assertEqual([list(peer) for peer in extended[-2:]],
                         [["namespaceSelector"], ["ipBlock"]])

    def test_the_monitor_selects_each_pod_once_and_sends_the_metrics_token(self):
        monitor, = render(PRODUCTION, "ServiceMonitor")
        service, = (each for each in render(PRODUCTION, "Service") if manifests.selects(
            monitor["spec"]["selector"]["matchLabels"], each["metadata"]["labels"]))
        self.assertEqual(service["metadata"]["labels"][monitor["spec"]["jobLabel"]], "norikv")
        endpoint, _ = monitor["spec"]["endpoints"]
        self.assertEqual([endpoint["port"]], [each["name"] for each in service["spec"]["ports"]])
        self.assertEqual(endpoint["authorization"]["credentials"],
                         {"name": "norikv-auth", "key": "metrics.token"})
        for pod in pods(PRODUCTION).values():
            self.assertTrue(manifests.selects(service["spec"]["selector"],
                                              pod["metadata"]["labels"]))

    def test_the_monitor_scrapes_the_keyspaces_once_through_the_service(self) -> None:
        monitor, = render(PRODUCTION, "ServiceMonitor")
        processes, keyspaces = monitor["spec"]["endpoints"]
        self.assertEqual((keyspaces["path"], keyspaces["scheme"]), ("/metrics/keyspaces", "https"))
        for field in ("authorization", "tlsConfig", "port", "honorLabels"):
            self.assertEqual(keyspaces[field], processes[field])
        self.assertEqual(
            {rule["targetLabel"]: rule["replacement"]
             for rule in keyspaces["relabelings"] if "targetLabel" in rule},
            {"job": "norikv-keyspaces",
             "__address__": f"{processes['tlsConfig']['serverName']}:8080"})

    def test_the_package_contains_the_alert_rules_and_the_dashboards(self):
        directory = harness.make_directory("package")
        self.assertEqual(helm("package", manifests.CHART, "--destination", directory).returncode, 0)
        package, = directory.glob("*.tgz")
        flags = (*PRODUCTION, "--set", "monitoring.dashboards.datasourceUid=own")
        rules, = render(flags, "PrometheusRule", chart=package)
        self.assertEqual(rules["spec"],
                         yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text("utf-8")))
        dashboards, = (each for each in render(flags, "ConfigMap", chart=package)
                       if "grafana_dashboard" in each["metadata"]["labels"])
        self.assertEqual(set(dashboards["data"]),
                         {f"norikv-{path.name}" for path in DEPLOY.glob("grafana/dashboards/*")})
        self.assertEqual({panel["datasource"]["uid"] for text in dashboards["data"].values()
                          for panel in json.loads(text)["panels"]}, {"own"})


if __name__ == "__main__":
    harness.main()
