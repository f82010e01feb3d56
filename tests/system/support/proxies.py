"""Proxies that inject faults between a client and a gateway, without privileges.

A Link forwards bytes, so it works with TLS and leaves the protocol unchanged. An Interceptor
forwards gRPC calls, so that a test can inspect requests and return any status."""

import asyncio
import concurrent.futures
import contextlib
import functools
import os
import socket
import threading
import time

import grpc

from support import clients, harness

# An interceptor would otherwise log each handshake whose server name is not in its certificate.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

_loop = asyncio.new_event_loop()
threading.Thread(target=_loop.run_forever, daemon=True).start()


def _on_loop(coroutine_function):
    """Turns a coroutine function into a function that runs it on the proxies' thread."""
    @functools.wraps(coroutine_function)
    def run(*arguments, **options):
        return asyncio.run_coroutine_threadsafe(coroutine_function(*arguments, **options),
                                                _loop).result(harness.TIMEOUT_S)
    return run


class Link:
    """A TCP proxy that listens at `address`, and forwards connections to `target`."""

    def __init__(self, target, host="127.0.0.1"):
        self.target = target
        self.round_trip_s = 0
        # The number of connections that the link has accepted, and of those that are still open.
        self.accepted = 0
        self.open = 0
        # This socket reserves the port while the link refuses connections.
        self._reservation = socket.socket()
        self._reservation.bind((host, 0))
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.address = f"{host}:{self._reservation.getsockname()[1]}"
        self._requests_flow, self._responses_flow = asyncio.Event(), asyncio.Event()
        self._server = None
        self._tasks = set()
        self.restore()

    @_on_loop
    async def restore(self):
        """Ends all faults, and delivers the data that has been held back."""
        self._requests_flow.set()
        self._responses_flow.set()
        self._server = self._server or await asyncio.start_server(
            self._accept, *self._reservation.getsockname(), reuse_address=True)

    @_on_loop
    async def silence(self):
        """Holds back all data without closing any connection, like a node that has lost power."""
        self._requests_flow.clear()
        self._responses_flow.clear()

    @_on_loop
    async def pause_requests(self):
        """Holds back the client's data, like a gateway that has paused the connection."""
        self._requests_flow.clear()

    @_on_loop
    async def disconnect(self, refuse=False):
        """Closes all connections. With `refuse`, also refuses new ones until restore()."""
        if refuse and self._server:
            self._server.close()
            self._server = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def refuse(self):
        self.disconnect(refuse=True)

    def close(self):
        self.refuse()
        self._reservation.close()

    def _accept(self, reader, writer):
        def finish(task):
            self._tasks.remove(task)
            self.open -= 1
            writer.close()
        if self._server is None:
            writer.close()
            return
        self.accepted += 1
        self.open += 1
        task = _loop.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(finish)

    async def _serve(self, client_reader, client_writer):
        try:
            reader, writer = await asyncio.open_connection(*self.target.split(":"))
        except OSError:
            return
        with contextlib.closing(writer):
            await asyncio.gather(self._forward(client_reader, writer, self._requests_flow),
                                 self._forward(reader, client_writer, self._responses_flow))

    async def _forward(self, reader, writer, flowing):
        chunks = asyncio.Queue()

        async def receive():
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 18):
                    chunks.put_nowait((_loop.time() + self.round_trip_s / 2, data))
            chunks.put_nowait((0, b""))

        async def send():
            while True:
                due, data = await chunks.get()
                await asyncio.sleep(due - _loop.time())
                await flowing.wait()
                if not data or writer.is_closing():
                    writer.close()
                    return
                writer.write(data)
        await asyncio.gather(receive(), send())


class Status(Exception):
    """Raised by a rule of an Interceptor to end the call with a status, such as "UNAVAILABLE"."""

    def __init__(self, code, message):
        super().__init__(code, message)
        self.code, self.message = grpc.StatusCode[code], message


class InterceptedCall:
    """A call of the Kv service. `number` counts the earlier calls of the same method."""

    def __init__(self, channel, method, data, context, number):
        self.method = method
        self.number = number
        self.request = kv_message(f"{method}Request").FromString(data)
        self.received_at = time.monotonic()
        self.timeout_s = context.time_remaining()
        self.ended = threading.Event()
        self._channel, self._context = channel, context
        if not context.add_callback(self.ended.set):
            self.ended.set()

    def forward(self):
        """Sends the request to the gateway, and returns an iterator over the responses."""
        # A unary call is identical to a stream with one response.
        responses = self._channel.unary_stream(
            f"/norikv.v1.Kv/{self.method}", type(self.request).SerializeToString,
            kv_message(f"{self.method}Response").FromString)(
                self.request, timeout=min(self.timeout_s, 3600),
                metadata=[item for item in self._context.invocation_metadata()
                          if item.key == "authorization"])
        if not self._context.add_callback(responses.cancel):
            responses.cancel()
        return responses


def kv_message(name):
    return getattr(_kv_module(), name)


@functools.cache
def _kv_module():
    return clients.stub_module("norikv.v1.kv_pb2")


class Interceptor(grpc.GenericRpcHandler):
    """A gRPC server with TLS that records the calls of the Kv service and forwards them.

    `rules` maps a method name to a function that receives an InterceptedCall. The function returns
    or yields the responses, or raises Status. If it returns None, the call is forwarded."""

    def __init__(self, channel, cert_file, key_file):
        self.rules = {}
        self._calls = []
        self._mutex = threading.Lock()
        self._channel = channel
        self._server = grpc.server(concurrent.futures.ThreadPoolExecutor(64), [self],
                                   options=[("grpc.so_reuseport", 0)])
        port = self._server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials(
            [(key_file.read_bytes(), cert_file.read_bytes())]))
        self.address = f"127.0.0.1:{port}"
        self._server.start()

    def close(self):
        self._server.stop(None)

    def calls(self, *methods):
        return [call for call in self._calls if call.method in methods]

    def requests(self, *methods):
        return [call.request for call in self.calls(*methods)]

    def fail(self, method, code, message, times=None):
        """Fails the next `times` calls of a method, or all of them."""
        first = len(self.calls(method))

        def rule(call):
            if times is None or call.number < first + times:
                raise Status(code, message)
        self.rules[method] = rule

    def service(self, handler_call_details):
        service, method = handler_call_details.method.split("/")[1:]

        def handle(data, context):
            with self._mutex:
                call = InterceptedCall(self._channel, method, data, context,
                                       len(self.calls(method)))
                self._calls.append(call)
            try:
                responses = self.rules.get(method, lambda _: None)(call)
                for response in call.forward() if responses is None else responses:
                    yield response.SerializeToString()
            except Status as status:
                context.abort(status.code, status.message)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
        return grpc.unary_stream_rpc_method_handler(handle) if service == "norikv.v1.Kv" else None


def lose_response(interceptor, method, break_link, number=0):
    """Lets the gateway execute one call of a method, and calls break_link() before the response is
    sent to the client."""
    def rule(call):
        responses = list(call.forward())
        if call.number == number:
            break_link()
        return responses
    interceptor.rules[method] = rule
