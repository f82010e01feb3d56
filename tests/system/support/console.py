"""The fixtures of the console's tests."""

import base64
import json
import subprocess
import urllib.parse

from support import browser, harness
from support.browser import ENTER
from support.keys import bearer


def start_nginx(add_cleanup, configuration):
    """Starts nginx with this content of its `http` block."""
    directory = harness.make_directory(f"nginx-{harness.free_port()}")
    paths = "".join(f"{kind}_temp_path temp;"
                    for kind in ("client_body", "fastcgi", "proxy", "scgi", "uwsgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; user root; pid nginx.pid; events {{}}
        http {{ access_log off; {paths} {configuration} }}""", "utf-8")
    nginx = subprocess.Popen(harness.with_parent_death_signal(
        "/usr/sbin/nginx", "-p", directory, "-c", "nginx.conf", "-e", "nginx.log"))
    add_cleanup(nginx.wait)
    add_cleanup(nginx.kill)
    harness.wait_for((directory / "nginx.pid").exists, "nginx to start")


def start_strict_proxy(add_cleanup, gateway_address):
    """Starts a reverse proxy that buffers every response, caches whatever it may, closes idle
    connections after a second and limits a request line to 1 KiB. Returns its address, followed by
    the path under which it serves the gateway."""
    address = f"127.0.0.1:{harness.free_port()}"
    start_nginx(add_cleanup, f"""
        proxy_cache_path cache keys_zone=cache:1m;
        server {{
            listen {address};
            keepalive_timeout 1s;
            large_client_header_buffers 4 1k;
            location /tools/kv/ {{
                proxy_pass http://{gateway_address}/;
                proxy_ignore_headers X-Accel-Buffering;
                proxy_cache cache;
                proxy_cache_valid any 1h;
            }}
            location / {{ return 404; }}
        }}""")
    return f"{address}/tools/kv"


def encode(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def post(node, path, body, token=None):
    response = node.http("gateway", "POST", path, json.dumps(body), bearer(token))
    assert response.status == 200, response.body
    return json.loads(response.body)


class ConsoleTest(browser.Test):
    # The node whose console is tested, and the token with which the test itself accesses keys.
    node = None
    root = None

    # The address and path of the reverse proxy through which the browser connects, if any.
    proxy = None

    @classmethod
    def start_node(cls, *flags, shards=8, node_class=harness.Node):
        node = node_class(harness.make_directory(f"{cls.__name__}-{harness.free_port()}"),
                          "--total-shards", str(shards), *flags, keep_ports=True)
        cls.addClassCleanup(node.kill)
        harness.wait_healthy(node.start())
        return node

    # ---- Data ----

    def batch(self, ops, node=None):
        response = post(node or self.node, "/batch", {"ops": ops}, self.root)
        self.assertEqual(response["failed_count"], 0, response)
        return response["results"]

    def put(self, values, **fields):
        self.batch([{"put": {"key_base64": encode(key), "value_base64": encode(value), **fields}}
                    for key, value in values.items()])

    def get(self, key):
        return self.batch([{"get": {"key_base64": encode(key)}}])[0]["get"]

    def stored(self, key):
        """Returns the value of a key as bytes, or None if the key is missing."""
        found = self.get(key)
        if "value_base64" in found:
            return base64.b64decode(found["value_base64"])
        return found["value"].encode() if found else None

    def add_user(self, keys, name, *options):
        """Returns the token of a new user, once the gateway accepts it."""
        token = keys.user(self.node, "add", name, *options)
        harness.wait_for(lambda: self.node.page("gateway", "/meta/user", bearer(token)).get("name"),
                         f"the gateway to know {name}")
        return token

    # ---- The page ----

    def open(self, view="", token=None, address=None, **parameters):
        """Loads a view. The token is passed as the password. `address` may end with a path."""
        credentials = f"any:{token}@" if token else ""
        address = address or self.proxy or self.node.http_address()
        self.load(f"http://{credentials}{address}/#/{view}?"
                  + urllib.parse.urlencode(parameters, quote_via=urllib.parse.quote))
        self.wait_for_text("#user", r"\A(?!Sign in)\w")

    def open_with_responses(self, responses, view="", **parameters):
        """Opens a view, in which some routes return the given JSON documents. A number is the
        status of an error, and None is a response that never arrives."""
        source = f"""
            const realFetch = fetch;
            window.responses = {json.dumps(responses)};
            window.fetch = async (url, options) => {{
              const response = responses[url.slice(1)];
              if (response === undefined) return realFetch(url, options);
              if (response === null) return new Promise(() => {{}});
              return Response.json(response, {{status: Number(response) || 200}});
            }};"""
        script = self.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument",
                                              {"source": source})
        self.open(view, **parameters)
        self.browser.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", script)

    def change_responses(self, responses):
        self.run_script("Object.assign(responses, arguments[0])", responses)

    def is_gray(self, selector):
        return self.run_script("""
            for (let node = document.querySelector(arguments[0]); node; node = node.parentElement) {
              if (getComputedStyle(node).filter.includes("grayscale")) return true;
            }
            return false;""", selector)

    def open_key(self, key, **options):
        self.open("keys", prefix=key, key=key, **options)
        self.wait_for_text("#key-facts", "Size")

    def switch_user(self, token):
        self.click("#user")
        self.enter("#token", token, ENTER)

    def names(self, status):
        """Waits until the status of the list matches, and returns the names in the list."""
        self.wait_for_text("#list-status", status)
        return [row[0] for row in self.rows("#entries")]

    def list_keys(self, prefix, status):
        self.enter("#prefix", prefix, ENTER)
        return self.names(status)

    def open_row(self, number):
        self.click(f"#entries tr:nth-child({number}) a")

    def edit(self, text):
        self.click("#edit")
        self.enter("#editor-value", text)

    def save(self):
        self.click("#save")
        harness.wait_for(lambda: not self.property_of("#editor", "open"), "the editor to close")
        self.assertIn("was saved", self.text("#write-status"))

    def fail_to_save(self, pattern):
        self.click("#save")
        self.wait_for_text("#editor-message", pattern)

    def delete(self):
        self.click("#delete")
        self.click("#confirm-deletion")
        self.wait_for_text("#write-status", "was deleted")

    def count_denials(self):
        page = self.node.http("gateway", "GET", "/metrics", headers=bearer(self.root)).body.decode()
        return [line for line in page.splitlines() if 'check="authorization"' in line]

    def count_scans(self):
        return self.node.metric("kv_requests_total", "gateway", operation="scan")

    def open_without_live_updates(self):
        """Opens the Keys view, which then sends no scans by itself. Returns count_scans()."""
        self.open()
        self.run_script("live.checked = false; location.hash = '#/keys?prefix=nothing'")
        self.names("No keys match")
        return self.count_scans()
