"""The conformance driver of the synchronous Python client, or with --asyncio of the asyncio client.

Each command is a task. A call of the synchronous client runs on a thread of its own."""

import asyncio
import concurrent.futures
import json
import os
import sys

import grpc
from grpc import StatusCode

import benchmark
import norikv_client as norikv
from norikv_client import aio

ASYNCIO = "--asyncio" in sys.argv

ERROR_TYPES = ((norikv.TLSError, "tls"), (norikv.AwaitingRestoreError, "other"),
               (norikv.UnavailableError, "unavailable"), (norikv.ConflictError, "conflict"),
               (norikv.LockHeldError, "lock_held"), (norikv.LockLostError, "lock_lost"),
               (norikv.SnapshotLostError, "snapshot_lost"), (ValueError, "invalid"),
               (asyncio.CancelledError, "canceled"))
ERROR_CODES = {StatusCode.UNAUTHENTICATED: "unauthenticated", StatusCode.CANCELLED: "canceled",
               StatusCode.PERMISSION_DENIED: "permission_denied",
               StatusCode.INVALID_ARGUMENT: "invalid"}
OPERATIONS = {"get": norikv.Get, "put": norikv.Put, "delete": norikv.Delete,
              "increment": norikv.Increment, "check": norikv.Check}


def to_bytes(text):
    return text.encode("latin-1")


def to_seconds(milliseconds):
    return milliseconds / 1000


# Maps each field of a command to the name and the conversion of the library's argument.
ARGUMENTS = {
    **{name: (name, to_bytes) for name in ("key", "value", "prefix", "start", "end")},
    **{name: (name, lambda value: value)
       for name in ("consistency", "keep_ttl", "idempotency_key", "reverse", "keys_only",
                    "page_size", "initial_state")},
    "delta": ("delta", int),
    "if_match": ("if_match", lambda text: norikv.Version(*map(int, text.split(".")))),
    "ttl_ms": ("ttl", lambda milliseconds: to_seconds(milliseconds) or None),
    "wait_ms": ("wait", to_seconds),
}


def arguments(command):
    return {name: convert(command[field]) for field, (name, convert) in ARGUMENTS.items()
            if field in command}


def operations(command):
    return [OPERATIONS[op["op"]](**arguments(op)) for op in command["ops"]]


def encode_entry(entry):
    return {"key": entry.key.decode("latin-1"), "value": entry.value.decode("latin-1"),
            "version": str(entry.version), "ttl_ms": round((entry.ttl or 0) * 1000)}


def encode_outcome(outcome):
    match outcome:
        case BaseException():
            kind = next((name for kind, name in ERROR_TYPES if isinstance(outcome, kind)),
                        ERROR_CODES.get(getattr(outcome, "code", None), "other"))
            return {"error": kind, "message": f"{type(outcome).__name__}: {outcome}"}
        case norikv.Entry():
            return {"result": encode_entry(outcome)}
        case norikv.Version():
            return {"result": {"version": str(outcome)}}
        case norikv.Counter():
            return {"result": {"value": str(outcome.value)}}
        case bool():
            return {"result": {"deleted": outcome}}
    return {"result": outcome}


async def call(function, *positional, **keywords):
    if ASYNCIO:
        return await function(*positional, **keywords)
    return await asyncio.to_thread(function, *positional, **keywords)


def new_client(command):
    options = {"token": command.get("token")}
    if "ca_file" in command:
        options["tls"] = norikv.TLS(*map(command.get, ("ca_file", "cert_file", "key_file")))
    if "default_timeout_ms" in command:
        options["timeout"] = to_seconds(command["default_timeout_ms"])
    return (aio.Client if ASYNCIO else norikv.Client)(command["endpoints"], **options)


class Driver:
    def __init__(self):
        self.handles = {}
        self.tasks = {}

    async def respond(self, command):
        try:
            outcome = await self.execute(command)
        except (Exception, asyncio.CancelledError) as error:
            outcome = error
        del self.tasks[command["id"]]
        print(json.dumps({"id": command["id"], **encode_outcome(outcome)}), flush=True)

    async def execute(self, command):
        kv = self.handles.get(command.get("client"))
        if "timeout_ms" in command:
            kv = kv.with_timeout(to_seconds(command["timeout_ms"]))
        handle = self.handles.get(command.get("handle"))
        match op := command["op"]:
            case "hello":
                return {"unsupported": [] if ASYNCIO else ["cancel"]}
            case "open":
                self.handles[command["client"]] = new_client(command)
            case "close":
                await call(kv.close)
            case "cancel":
                if task := self.tasks.get(command["target"]):
                    task.cancel()
            case "get" | "put" | "delete" | "increment":
                return await call(getattr(kv, op), **arguments(command))
            case "touch":
                return {"existed": await call(kv.touch, **arguments(command))}
            case "count" | "delete_prefix":
                return {"count": await call(getattr(kv, op), **arguments(command))}
            case "batch":
                try:
                    results = await call(kv.batch, operations(command))
                except norikv.BatchError as error:
                    results = error.results
                return {"results": list(map(encode_outcome, results))}
            case "txn":
                try:
                    commit = await call(kv.txn, operations(command))
                except norikv.TxnConflictError:
                    return {"succeeded": False}
                return {"succeeded": True, "results": list(map(encode_outcome, commit.results))}
            case "scan":
                scan = kv.scan(**arguments(command))
                entries = [entry async for entry in scan] if ASYNCIO else await call(list, scan)
                return {"items": list(map(encode_entry, entries))}
            case "watch" | "keep_alive":
                self.handles[command["handle"]] = await call(getattr(kv, op), **arguments(command))
            case "watch_next":
                update = await call(anext if ASYNCIO else next, handle, None)
                return update and {"reset": update.reset, "events": [
                    {**encode_entry(event), "type": event.type.name.lower()}
                    for event in update.events]}
            case "watch_close" | "keep_alive_close":
                await call(handle.close)
            case "lock":
                lock = self.handles[command["handle"]] = kv.lock(**arguments(command))
                await call(lock.__aenter__ if ASYNCIO else lock.__enter__)
                return {"token": lock.fencing_token}
            case "lock_check":
                return {"held": handle.held}
            case "lock_wait_lost" | "keep_alive_wait_lost":
                await call(handle.wait_lost)
            case "unlock":
                await call(handle.__aexit__ if ASYNCIO else handle.__exit__, None, None, None)
            case "bench":
                client = (new_client(command) if command["mode"] == "library"
                          else benchmark.Stubs(grpc.aio if ASYNCIO else grpc, command))
                result = await call(benchmark.measure_tasks if ASYNCIO
                                    else benchmark.measure_threads, client, command)
                await call(client.close)
                return result
            case _:
                raise NotImplementedError(op)
        return None


async def main():
    asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(4096))
    driver = Driver()
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        driver.tasks[command["id"]] = asyncio.create_task(driver.respond(command))
        # A task that is canceled before it has started would never respond.
        await asyncio.sleep(0)
    # Calls of the synchronous client may still be blocked, and cannot be interrupted.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main())
