"""Proxies that inject faults between a client and a gateway, without privileges.

A Link forwards bytes, so it works with TLS and leaves the protocol unchanged. An Interceptor
forwards gRPC calls, so that a test can inspect requests and return any status."""

import asyncio
import concurrent.futures
import contextlib
import functools
import math
import os
import queue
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


class _Port:
    """A reserved port, which either refuses connections or passes them to `accept`. Its methods
    must be called on the proxies' thread."""

    def __init__(self, host, accept):
        self.accept = accept
        # An ephemeral port may have belonged to a node that another test has stopped. The peers of
        # that node continue to connect to it, and a Link would count their connections.
        port, self._reservation = harness.reserve_port()
        self._endpoint = host, port
        self.address = f"{host}:{port}"
        self._server = None

    async def listen(self):
        self._server = self._server or await asyncio.start_server(
            lambda *streams: self.accept(*streams), *self._endpoint, reuse_address=True)

    def refuse(self):
        if self._server:
            self._server.close()
            self._server = None

    def close(self):
        self.refuse()
        self._reservation.close()


class Link:
    """A TCP proxy that listens at `address`, and forwards connections to `target`."""

    def __init__(self, target, host="127.0.0.1"):
        self.target = target
        self.round_trip_s = 0
        # The number of connections that the link has accepted, and of those that are still open.
        self.accepted = 0
        self.open = 0
        self._ports = [_Port(host, self._accept)]
        self.address = self._ports[0].address
        self._requests_flow, self._responses_flow = asyncio.Event(), asyncio.Event()
        self._is_refusing = False
        self._tasks = set()
        self.restore()

    @_on_loop
    async def restore(self):
        """Ends all faults, and delivers the data that has been held back."""
        self._requests_flow.set()
        self._responses_flow.set()
        self._is_refusing = False
        for port in self._ports:
            await port.listen()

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
    async def pause_responses(self):
        self._responses_flow.clear()

    @_on_loop
    async def disconnect(self, refuse=False):
        """Closes all connections. With `refuse`, also refuses new ones until restore()."""
        if refuse:
            self._is_refusing = True
            for port in self._ports:
                port.refuse()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def refuse(self):
        self.disconnect(refuse=True)

    def close(self):
        self.refuse()
        self._close_ports()

    @_on_loop
    async def _close_ports(self):
        while self._ports:
            self._ports.pop().close()

    def _adopt(self, port):
        port.accept = self._accept
        self._ports.append(port)
        if self._is_refusing:
            port.refuse()

    def _accept(self, reader, writer):
        def finish(task):
            self._tasks.remove(task)
            self.open -= 1
            writer.close()
        if self._is_refusing:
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


class Rotation:
    """The endpoints for one client, which make it visit `links` in order wherever it starts.

    The address that receives the first connection becomes an address of the first link, the next
    address one of the second link, and so on."""

    def __init__(self, links):
        self._links = links
        self._ports = [_Port("127.0.0.1", functools.partial(self._assign_ports, i))
                       for i in range(len(links))]
        self.addresses = [port.address for port in self._ports]
        self._listen()

    @_on_loop
    async def _listen(self):
        for port in self._ports:
            await port.listen()

    def _assign_ports(self, first, reader, writer):
        for link, port in zip(self._links, self._ports[first:] + self._ports[:first]):
            link._adopt(port)
        self._ports[first].accept(reader, writer)

    @_on_loop
    async def close(self):
        for port in self._ports:
            port.close()


class Status(Exception):
    """Raised by a rule of an Interceptor to end the call with a status, such as "UNAVAILABLE"."""

    def __init__(self, code, message):
        super().__init__(code, message)
        self.code, self.message = grpc.StatusCode[code], message

    def fields(self):
        """Returns the fields of a PipelineError or a WatchEnd."""
        return {"code": self.code.value[0], "message": self.message}


class InterceptedCall:
    """A call of the Kv service. `number` counts the earlier calls of the same method. `stream` is
    the SharedStream that carries the call, or None if it is a gRPC call of its own."""

    def __init__(self, channel, context, method, request, number, timeout_s, stream):
        self.method = method
        self.request = request
        self.number = number
        self.received_at = time.monotonic()
        self.timeout_s = timeout_s
        self.stream = stream
        # Set when the client has canceled the call, its deadline has passed, or it is complete.
        self.ended = threading.Event()
        self._channel = channel
        self._metadata = [item for item in context.invocation_metadata()
                          if item.key == "authorization"]
        self._forwarded = []

    def end(self):
        self.ended.set()
        for responses in self._forwarded:
            responses.cancel()

    def forward(self):
        """Sends the request to the gateway, and returns an iterator over the responses."""
        # A unary call is identical to a stream with one response.
        responses = self._channel.unary_stream(
            f"/norikv.v1.Kv/{self.method}", type(self.request).SerializeToString,
            kv_message(f"{self.method}Response").FromString)(
                self.request, timeout=min(self.timeout_s, 3600), metadata=self._metadata)
        self._forwarded.append(responses)
        if self.ended.is_set():
            responses.cancel()
        return responses


def _spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class SharedStream:
    """A Pipeline or MultiWatch stream. Each of its calls is intercepted and forwarded separately,
    on a thread of its own, so the same rules apply to it as to a gRPC call."""

    def __init__(self, interceptor, context, method):
        self.method = method
        self.ended = threading.Event()
        self._interceptor, self._context = interceptor, context
        self._calls = {}
        # The calls of a pipeline that the client has canceled.
        self.canceled = []
        # The responses, followed by None or by the Status with which the stream ends.
        self._output = queue.SimpleQueue()

    def end(self, status=None):
        """Ends the stream with a Status, or with OK, without completing its calls."""
        self._output.put(status)

    def serve(self, requests):
        """Yields the serialized responses."""
        if not self._context.add_callback(self._end_calls):
            self._end_calls()
        if self.method == "Pipeline":
            self._output.put(kv_message("PipelineResponse")())
        _spawn(self._read_requests, requests)
        while (response := self._output.get()) is not None:
            if isinstance(response, Status):
                self._context.abort(response.code, response.message)
            yield response.SerializeToString()

    def _end_calls(self):
        self.ended.set()
        self.end()
        for call in list(self._calls.values()):
            call.end()

    def _read_requests(self, requests):
        with contextlib.suppress(grpc.RpcError):
            for request in map(kv_message(f"{self.method}Request").FromString, requests):
                if self.method == "Pipeline":
                    for each in request.calls:
                        self._handle_pipeline_call(each)
                elif request.HasField("cancel"):
                    self._calls[request.watch_id].end()
                else:
                    field = request.WhichOneof("action")
                    self._start_call(self._serve_watch, request.watch_id,
                                     "Watch" if field == "create" else "WaitForLock",
                                     getattr(request, field), math.inf)

    def _handle_pipeline_call(self, item):
        if not item.cancel:
            field = item.WhichOneof("request")
            self._start_call(self._serve_call, item.id, field.title(), getattr(item, field),
                             item.timeout_ms / 1000)
        elif call := self._calls.get(item.id):
            self.canceled.append(call)
            call.end()

    def _start_call(self, serve, call_id, method, request, timeout_s):
        if call_id in self._calls:
            self._interceptor.violations.append(f"{self.method} reused the ID {call_id}")
        call = self._interceptor.record(self._context, method, request, timeout_s, self)
        self._calls[call_id] = call
        if self.ended.is_set():
            call.end()
        _spawn(serve, call_id, call)

    def _serve_call(self, call_id, call):
        _loop.call_soon_threadsafe(_loop.call_later, call.timeout_s, call.end)
        try:
            result = {call.method.lower(): list(self._interceptor.respond(call))[0]}
        except Status as status:
            if call.ended.is_set():
                status = Status("DEADLINE_EXCEEDED", "COMMIT_TIMEOUT: the deadline has passed")
            result = {"error": status.fields()}
        self._output.put(kv_message("PipelineResponse")(results=[{"id": call_id, **result}]))
        call.end()

    def _serve_watch(self, watch_id, call):
        def send(**fields):
            self._output.put(kv_message("MultiWatchResponse")(watch_id=watch_id, **fields))
        status = None
        try:
            for response in self._interceptor.respond(call):
                send(**{"response" if call.method == "Watch" else "lock": response})
        except Status as failure:
            status = failure
        if call.ended.is_set():
            status = Status("CANCELLED", "the watch was canceled")
        # A gateway never ends a watch with OK, but a proxy can end the whole stream in this way.
        if status:
            send(end=status.fields())
        else:
            self.end()
        call.end()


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
        self.violations = []
        self._calls = []
        self._streams = []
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
        assert not self.violations, self.violations

    def streams(self, method):
        """Returns the Pipeline or MultiWatch streams that have been accepted."""
        return [stream for stream in self._streams if stream.method == method]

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

    def record(self, context, method, request, timeout_s, stream=None):
        """Returns a new InterceptedCall."""
        with self._mutex:
            self._calls.append(InterceptedCall(self._channel, context, method, request,
                                               len(self.calls(method)), timeout_s, stream))
            return self._calls[-1]

    def respond(self, call):
        """Yields the responses to a call. Raises Status."""
        try:
            responses = self.rules.get(call.method, lambda _: None)(call)
            yield from call.forward() if responses is None else responses
        except grpc.RpcError as error:
            raise Status(error.code().name, error.details()) from None

    def service(self, handler_call_details):
        service, method = handler_call_details.method.split("/")[1:]

        def handle_stream(requests, context):
            stream = SharedStream(self, context, method)
            self._streams.append(stream)
            return stream.serve(requests)

        def handle_call(data, context):
            call = self.record(context, method, kv_message(f"{method}Request").FromString(data),
                               context.time_remaining())
            if not context.add_callback(call.end):
                call.end()
            try:
                for response in self.respond(call):
                    yield response.SerializeToString()
            except Status as status:
                context.abort(status.code, status.message)
        if service != "norikv.v1.Kv":
            return None
        if method in ("Pipeline", "MultiWatch"):
            return grpc.stream_stream_rpc_method_handler(handle_stream)
        return grpc.unary_stream_rpc_method_handler(handle_call)


def lose_response(interceptor, method, break_link, number=0):
    """Lets the gateway execute one call of a method, and calls break_link() before the response is
    sent to the client."""
    def rule(call):
        responses = list(call.forward())
        if call.number == number:
            break_link()
        return responses
    interceptor.rules[method] = rule
