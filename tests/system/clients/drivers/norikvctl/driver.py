"""Translates the driver protocol into norikvctl commands, with one process per command.

Usage: driver.py NORIKVCTL DIRECTORY

The exit status does not distinguish most errors, so the driver classifies their messages."""

import base64
import concurrent.futures
import json
import os
import queue
import re
import select
import subprocess
import sys
import tempfile
import threading

UNSUPPORTED = ["connection", "cancel", "batch", "keep_alive", "bench"]
# The default timeout of norikvctl is shorter than that of the specification.
DEFAULT_TIMEOUT_MS = 30_000
ERRORS = (
    ("unsupported", "use --initial-state"),
    ("tls", r"verify failed|Peer name|read failed|the node (uses|does not use) TLS"),
    ("unavailable", "no response|cannot connect|did not start|may still have been|Socket closed|"
                    "NOT_LEADER|QUORUM_UNAVAILABLE|OVERLOADED|COMMIT_TIMEOUT|DISK_FULL|"
                    "resume the watch"),
    ("permission_denied", "may not"),
    ("unauthenticated", "token"),
)
LOCK_ERRORS = {123: "unavailable", 124: "lock_held", 125: "lock_lost"}

CTL, DIRECTORY = sys.argv[1:]
clients, handles = {}, {}


class Failure(Exception):
    """The arguments are the kind of error and the message."""


def classify(message):
    return Failure(next((kind for kind, pattern in ERRORS if re.search(pattern, message)),
                        "invalid"), message)


def encode(text):
    return base64.b64encode(text.encode("latin-1")).decode()


def decode(item, name):
    data = (base64.b64decode(item[f"{name}_base64"]) if f"{name}_base64" in item
            else item.get(name, "").encode())
    return data.decode("latin-1")


def item_of(item):
    return {"key": decode(item, "key"), "value": decode(item, "value"),
            "version": item.get("version"), "ttl_ms": item.get("ttl_ms", 0)}


def options(command, **names):
    """Returns the options for those of the fields in `names` that the command has."""
    words = []
    for field, option in names.items():
        value = command.get(field)
        if value is True:
            words.append(option)
        elif value:
            is_key = field in ("prefix", "start", "end")
            text = encode(value) if is_key else f"{value}ms" if field.endswith("_ms") else value
            words.append(f"{option}={text}")
    return words


def start(command, *words):
    client = clients[command["client"]]
    timeout_ms = command.get("timeout_ms") or client.get("default_timeout_ms", DEFAULT_TIMEOUT_MS)
    return subprocess.Popen(
        [CTL, "--json", "--addr", ",".join(client["endpoints"]), f"--timeout={timeout_ms}ms",
         *options(client, ca_file="--ca-file", cert_file="--cert-file", key_file="--key-file",
                  token_file="--token-file"), *words],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def run(command, *words, stdin=b"", negative=None):
    """Returns the JSON objects that norikvctl prints. `negative` is the error for exit status 1."""
    process = start(command, *words)
    output, error = process.communicate(stdin)
    if process.returncode == 1 and negative:
        raise Failure(negative, error.decode())
    if process.returncode not in (0, 1):
        raise classify(error.decode())
    return [json.loads(line) for line in output.splitlines()]


def key_of(command):
    return "--key-base64", encode(command["key"])


def do_hello(_):
    return {"unsupported": UNSUPPORTED}


def do_open(command):
    if "token" in command:
        command["file"] = tempfile.NamedTemporaryFile("w", dir=DIRECTORY)
        print(command["token"], file=command["file"], flush=True)
        command["token_file"] = command["file"].name
    clients[command["client"]] = command


def do_close(command):
    del clients[command["client"]]


def do_get(command):
    items = run(command, "get", *key_of(command), *options(command, consistency="--consistency"))
    return {**item_of(items[0]), "key": command["key"]} if items else None


def do_put(command):
    return run(command, "put", *key_of(command), *([] if command["value"] else [""]),
               *options(command, ttl_ms="--ttl", keep_ttl="--keep-ttl", if_match="--if-version"),
               stdin=command["value"].encode("latin-1"), negative="conflict")[0]


def do_delete(command):
    result, = run(command, "delete", *key_of(command), *options(command, if_match="--if-version"),
                  negative="conflict")
    return {"deleted": result.get("tombstoned")}


def do_increment(command):
    result, = run(command, "incr", *key_of(command), command["delta"],
                  *options(command, ttl_ms="--ttl"), negative="other")
    return {"value": str(result["value"])}


def do_touch(command):
    ttl = options(command, ttl_ms="--ttl") or ["--no-ttl"]
    condition = options(command, if_match="--if-version")
    return {"existed": bool(run(command, "touch", *key_of(command), *ttl, *condition,
                                negative="conflict" if condition else None))}


def do_txn(command):
    def request(op):
        return {f"{name}_base64" if name in ("key", "value") else name:
                encode(value) if name in ("key", "value") else value
                for name, value in op.items() if name != "op"}

    def outcome(op, result):
        result = result.get(op["op"], {})
        if op["op"] == "get":
            return {**item_of(result), "key": op["key"]} if "version" in result else None
        return {"put": result, "delete": {"deleted": result.get("tombstoned")},
                "increment": {"value": str(result.get("value"))}, "check": None}[op["op"]]
    body = {"ops": [{op["op"]: request(op)} for op in command["ops"]]}
    response, = run(command, "txn", stdin=json.dumps(body).encode())
    return {"succeeded": response["succeeded"],
            "results": [{"result": outcome(*pair)}
                        for pair in zip(command["ops"], response["results"])]}


def do_scan(command):
    return {"items": list(map(item_of, run(command, "scan", "--key-base64", *options(
        command, prefix="--prefix", start="--start", end="--end", reverse="--reverse",
        keys_only="--keys-only"))))}


def do_count(command):
    return run(command, "count", f"--prefix={command['prefix']}")[0]


def do_delete_prefix(command):
    return {"count": run(command, "delete", "--yes", f"--prefix={command['prefix']}")[0]["deleted"]}


def read_updates(process, has_reset, updates):
    """Puts None into the queue when the watch is established, followed by its updates and its
    error. norikvctl writes each response at once, so a read does not split a small transaction."""
    events, rest, is_synced, is_established = [], b"", False, False
    while data := process.stdout.read1():
        *lines, rest = (rest + data).split(b"\n")
        for event in map(json.loads, lines):
            if event["type"] == "RESET":
                events, is_synced = [], False
            elif event["type"] != "SYNCED":
                events.append({**item_of(event), "type": event["type"].lower()})
            else:
                if not is_established:
                    updates.put(None)
                is_synced = is_established = True
                if has_reset:
                    state = {each["key"]: each for each in events}.values()
                    updates.put({"reset": True,
                                 "events": [each for each in state if each["type"] == "put"]})
                    events = []
        if is_synced and events:
            updates.put({"events": events})
            events = []
    updates.put(classify(process.communicate()[1].decode()))


def do_watch(command):
    has_reset = command.get("initial_state", True)
    target = encode(command["key"]) if "key" in command else f"--prefix={encode(command['prefix'])}"
    process = start(command, "watch", "--key-base64", target, *["--initial-state"] * has_reset)
    updates = queue.SimpleQueue()
    handles[command["handle"]] = process, updates
    threading.Thread(target=read_updates, args=[process, has_reset, updates], daemon=True).start()
    return do_watch_next(command)


def do_watch_next(command):
    update = handles[command["handle"]][1].get()
    if isinstance(update, Failure):
        raise update
    return update


def do_watch_close(command):
    handles[command["handle"]][0].kill()


def check_lock_status(process):
    error = process.communicate()[1].decode()
    if process.returncode in LOCK_ERRORS:
        raise Failure(LOCK_ERRORS[process.returncode], error)
    if process.returncode != 0:
        raise classify(error)


def do_lock(command):
    """Runs a command that prints its token and PID, and exits at the end of its input. The lock
    counts as held for as long as that command is running."""
    wait = ["--no-wait"] * (command.get("wait_ms") == 0)
    process = start(command, "lock", *key_of(command), *wait,
                    *options(command, ttl_ms="--ttl", wait_ms="--wait", value="--value"), "--",
                    "sh", "-c", "echo $NORIKV_FENCING_TOKEN $$; exec cat")
    words = process.stdout.readline().decode().split()
    if not words:
        check_lock_status(process)
    try:
        handles[command["handle"]] = process, os.pidfd_open(int(words[1]))
    except ProcessLookupError:
        check_lock_status(process)
    return {"token": words[0]}


def has_exited(command, timeout_ms):
    poller = select.poll()
    poller.register(handles[command["handle"]][1], select.POLLIN)
    return bool(poller.poll(timeout_ms))


def do_lock_check(command):
    return {"held": not has_exited(command, 0)}


def do_lock_wait_lost(command):
    has_exited(command, None)


def do_unlock(command):
    check_lock_status(handles[command["handle"]][0])


def respond(command, mutex=threading.Lock()):
    try:
        if "idempotency_key" in command or "page_size" in command:
            raise Failure("unsupported", "norikvctl chooses idempotency keys and page sizes")
        response = {"result": globals()["do_" + command["op"]](command)}
    except Failure as failure:
        response = {"error": failure.args[0], "message": failure.args[1]}
    except Exception as error:
        response = {"error": "other", "message": repr(error)}
    with mutex:
        print(json.dumps({"id": command["id"], **response}), flush=True)


def main():
    pool = concurrent.futures.ThreadPoolExecutor(500)
    for line in sys.stdin:
        pool.submit(respond, json.loads(line))
    for process, _ in handles.values():
        process.kill()
    os._exit(0)


if __name__ == "__main__":
    main()
