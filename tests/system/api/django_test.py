"""Tests the Django cache backend, and the sessions of Django's admin site during node failures."""

import asyncio
import sys
import unittest

import django
import django.conf
from django.contrib import admin, auth
from django.core import management
from django.core.cache import caches
from django.test import Client as Browser
from django.urls import path

from support import cluster, harness
from support.keys import Keys

sys.path.insert(0, str(harness.SOURCE / "proto/clients/python"))

# The package can be imported only after its directory has been added to the path.
from norikv_client import TLS, UnavailableError  # noqa: E402
from norikv_client.django import NoriKVCache  # noqa: E402

urlpatterns = []


def configure_django(cache):
    contrib = "django.contrib"
    django.conf.settings.configure(
        SECRET_KEY="test", ALLOWED_HOSTS=["testserver"], ROOT_URLCONF=__name__, STATIC_URL="/s/",
        USE_TZ=False,
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=[f"{contrib}.{name}"
                        for name in ("admin", "auth", "contenttypes", "messages")],
        MIDDLEWARE=[f"{contrib}.sessions.middleware.SessionMiddleware",
                    f"{contrib}.auth.middleware.AuthenticationMiddleware",
                    f"{contrib}.messages.middleware.MessageMiddleware"],
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True,
                    "OPTIONS": {"context_processors": [
                        "django.template.context_processors.request",
                        f"{contrib}.auth.context_processors.auth"]}}],
        CACHES={"default": {**cache, "KEY_PREFIX": "shop"},
                "sessions": {**cache, "KEY_PREFIX": "shop/sessions"}},
        SESSION_ENGINE=f"{contrib}.sessions.backends.cache", SESSION_CACHE_ALIAS="sessions",
        SESSION_SAVE_EVERY_REQUEST=True)
    django.setup()
    urlpatterns.append(path("admin/", admin.site.urls))


class Django(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        keys = Keys()
        cls.cluster = cluster.Cluster(cls, shards=2, credentials=keys)
        configure_django({"BACKEND": "norikv_client.django.NoriKVCache",
                          "LOCATION": [node.endpoint for node in cls.cluster.nodes],
                          "OPTIONS": {"tls": TLS(keys.ca), "token": keys.root}})

    def setUp(self):
        self.cluster.restore_redundancy()
        self.cache = caches["default"]
        self.cache.clear()

    def ttl(self, key):
        return self.cache.client.get(f"django/shop/shop:1:{key}").ttl

    def test_values_keep_their_types(self):
        for value in (None, True, 0, -7, 2**70, 1.5, "12", b"\x80", {"a": [1]}):
            self.cache.set("value", value)
            self.assertEqual(repr(self.cache.get("value", "missing")), repr(value))
        self.assertEqual(self.cache.get("value", "missing", version=2), "missing")
        self.assertEqual(self.cache.incr_version("value"), 2)
        self.assertEqual([self.cache.delete("value", version=2) for _ in range(2)], [True, False])
        self.assertEqual(self.cache.get_or_set("value", lambda: 3), 3)

    def test_timeouts(self):
        cache = self.cache
        cache.set("a", 1)
        self.assertAlmostEqual(self.ttl("a"), 300, delta=100)
        self.assertTrue(cache.touch("a", None))
        self.assertIsNone(self.ttl("a"))
        self.assertFalse(cache.add("a", 2, 0))
        for expire in (lambda: cache.set("a", 1, 0), lambda: cache.touch("a", -1),
                       lambda: cache.set_many({"a": 1}, 0)):
            cache.set("a", 1, None)
            expire()
            self.assertNotIn("a", cache)
        self.assertTrue(cache.add("a", 1, 0))
        self.assertFalse(cache.touch("a"))

    def test_add_and_incr_are_atomic(self):
        self.assertRaises(ValueError, self.cache.incr, "0")
        for start in (0, 0.5, 2**63 - 5):
            key = str(start)
            added = harness.concurrently(lambda _: caches["default"].add(key, start), range(10))
            self.assertEqual(sum(added), 1)
            values = harness.concurrently(lambda _: caches["default"].incr(key), range(10))
            self.assertCountEqual(values, [start + i for i in range(1, 11)])
            self.assertEqual(self.cache.decr(key, 10), start)
            self.assertIsNotNone(self.ttl(key))
        self.assertEqual(asyncio.run(self.cache.aincr("0", 2)), 2)

    def test_many_keys_and_long_keys(self):
        data = {key: key for key in ["é " * 2000 + "a", "é " * 2000 + "b", *map(str, range(1100))]}
        self.assertEqual(self.cache.set_many({**data, "large": bytes(1 << 20)}), ["large"])
        self.assertEqual(self.cache.get_many([*data, "missing", "1"]), data)
        self.cache.delete_many(["1", "1", "missing"])
        self.assertEqual(self.cache.get_many(["1", "2"]), {"2": "2"})
        caches["sessions"].set("1", "kept")
        self.cache.clear()
        self.assertEqual(self.cache.get_many(data), {})
        self.assertEqual(caches["sessions"].get("1"), "kept")

    def test_braces_are_not_hash_tags(self):
        settings = django.conf.settings.CACHES["default"]
        caches["sessions"].clear()
        for prefix, key in (("{tag}", "a"), (None, '{"tag": 1}')):
            cache = NoriKVCache(settings["LOCATION"], {**settings, "KEY_PREFIX": prefix})
            cache.set(key, 1)
            self.assertEqual(cache.incr(key), 2)
            [entry] = cache.client.scan("django/")
            self.assertRegex(entry.key, rb"^[^{]*\{\}")
            cache.clear()

    def test_methods_for_many_keys_report_an_outage_as_unavailable(self):
        cache = NoriKVCache("127.0.0.1:1", {"OPTIONS": {"timeout": 0.05}})
        for method in (cache.get_many, cache.set_many, cache.delete_many):
            self.assertRaises(UnavailableError, method, {"a": 1})

    def test_threads_and_caches_share_one_client(self):
        clients = harness.concurrently(lambda alias: caches[alias].client, ["default", "sessions"])
        self.assertEqual(set(clients), {self.cache.client})

    def test_an_administrator_stays_logged_in_while_each_node_is_killed(self):
        def browse():
            for _ in range(5):
                self.assertEqual(browser.get("/admin/auth/user/").status_code, 200)

        management.call_command("migrate", verbosity=0)
        auth.get_user_model().objects.create_superuser("alice", password="secret")
        browser = Browser()
        self.assertEqual(browser.get("/admin/auth/user/").status_code, 302)
        browser.post("/admin/login/", {"username": "alice", "password": "secret"})
        for node in self.cluster.nodes:
            browse()
            node.kill()
            browse()
            self.cluster.restore_redundancy()
        browser.post("/admin/logout/")
        self.assertEqual(browser.get("/admin/auth/user/").status_code, 302)


if __name__ == "__main__":
    harness.main()
