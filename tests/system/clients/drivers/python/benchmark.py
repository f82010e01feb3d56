"""Measures the throughput of the Python clients and of bare stubs."""

import asyncio
import concurrent.futures
import os
import time
from pathlib import Path

import grpc

from norikv_client import kv_pb2 as pb

TIMEOUT_S = 5


class Stubs:
    """Sends the same requests as the clients. `module` is `grpc` or `grpc.aio`."""

    def __init__(self, module, command):
        endpoint = command["endpoints"][0]
        if "ca_file" in command:
            files = (Path(command[name]).read_bytes() if name in command else None
                     for name in ("ca_file", "key_file", "cert_file"))
            channel = module.secure_channel(endpoint, grpc.ssl_channel_credentials(*files))
        else:
            channel = module.insecure_channel(endpoint)
        self.close = channel.close
        self._metadata = ((("authorization", f"Bearer {command['token']}"),)
                          if "token" in command else ())
        self._get = channel.unary_unary("/norikv.v1.Kv/Get", pb.GetRequest.SerializeToString,
                                        pb.GetResponse.FromString)
        self._put = channel.unary_unary("/norikv.v1.Kv/Put", pb.PutRequest.SerializeToString,
                                        pb.PutResponse.FromString)

    def get(self, key):
        return self._get(pb.GetRequest(key=key, consistency="lease"), timeout=TIMEOUT_S,
                         metadata=self._metadata)

    def put(self, key, value):
        now_ms = time.time_ns() // 1_000_000
        request = pb.PutRequest(key=key, value=value, retry_until_ms=now_ms + 31_000,
                                idempotency_key=f"{now_ms:012x}{os.urandom(10).hex()}")
        return self._put(request, timeout=TIMEOUT_S, metadata=self._metadata)


def arguments_of_callers(command):
    value = [command["value"].encode("latin-1")] if command["method"] == "put" else []
    return [[f"{command['key']}{number}".encode("latin-1"), *value]
            for number in range(command["callers"])]


def measure_threads(client, command):
    def repeat(arguments):
        count = 0
        while time.monotonic() < end:
            method(*arguments)
            count += 1
        return count

    method, callers = getattr(client, command["method"]), arguments_of_callers(command)
    method(*callers[0])
    start = time.monotonic()
    end = start + command["duration_ms"] / 1000
    with concurrent.futures.ThreadPoolExecutor(len(callers)) as pool:
        return {"operations": sum(pool.map(repeat, callers)), "seconds": time.monotonic() - start}


async def measure_tasks(client, command):
    async def repeat(arguments):
        count = 0
        while time.monotonic() < end:
            await method(*arguments)
            count += 1
        return count

    method, callers = getattr(client, command["method"]), arguments_of_callers(command)
    await method(*callers[0])
    start = time.monotonic()
    end = start + command["duration_ms"] / 1000
    counts = await asyncio.gather(*map(repeat, callers))
    return {"operations": sum(counts), "seconds": time.monotonic() - start}
