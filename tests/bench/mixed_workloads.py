"""The workloads of the mixed benchmark, and the verification of their results.

A failed write may take effect at any later time. The checks allow for that, so they remain valid
while a test injects faults."""

import asyncio
import collections
import concurrent.futures
import dataclasses
import hashlib
import os
import random
import threading
import time

from mixed_stores import REQUEST_ERRORS, TIMEOUT_SECONDS, status_name

# The maximum number of requests in progress for each operation.
THREADS = 16
VALUE_BYTES = 256
BATCH_KEYS = 100


@dataclasses.dataclass
class Measurements:
    """The results of one operation. Times are in seconds."""

    # The number of successful requests.
    count: int = 0
    # The length of the schedule, or the time until the last response if that is longer.
    seconds: float = 0
    latencies: list = dataclasses.field(default_factory=list)
    # The time by which each request started later than it was scheduled.
    lags: list = dataclasses.field(default_factory=list)
    # The gRPC status of each failed request.
    errors: list = dataclasses.field(default_factory=list)
    resets: int = 0


def make_value(key, size=VALUE_BYTES, header=b""):
    """Returns an incompressible value that starts with a header line and depends only on the
    arguments."""
    return header + b"\n" + hashlib.shake_128(key + header).digest(size - len(header) - 1)


def wait_until(condition):
    """Returns whether the condition became true within the timeout."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


class Workload:
    """The base class. The runner calls prepare, connect, run and verify in this order, and starts
    each step only after all workloads have finished the previous step.

    Each operation is a method that receives the number of the request and a function `done`. It
    calls `done` when the response has arrived, so that checking the response is not measured.
    """

    # Maps the name of each operation to its requests per second.
    rates = {}
    # Maps the name of an operation to the number of seconds by which its schedule starts later.
    delays = {}

    def __init__(self, store, prefix, settings):
        self.store, self.prefix, self.settings = store, prefix, settings
        self.measurements = collections.defaultdict(Measurements)
        # The description of each failed check.
        self.violations = []

    def prepare(self):
        """Writes the initial keys."""

    def connect(self, start):
        """Opens watches, beginning at the monotonic time `start`."""

    def run(self, start):
        """Sends the requests of all operations, beginning at the monotonic time `start`."""
        with concurrent.futures.ThreadPoolExecutor(THREADS * len(self.rates)) as pool:
            senders = []
            for name, rate in self.rates.items():
                delay = self.delays.get(name, 0)
                seconds = self.measurements[name].seconds = self.settings.seconds - delay
                # The jitter prevents operations with related rates from always coinciding.
                rng = random.Random(f"{type(self).__name__}.{name}")
                schedule = enumerate([(i + rng.random()) / rate
                                      for i in range(max(1, int(seconds * rate)))])
                senders += [pool.submit(self.send_requests, name, start + delay, schedule)
                            for _ in range(THREADS)]
            for sender in senders:
                sender.result()
        for measurements in self.measurements.values():
            measurements.count = len(measurements.latencies)

    def send_requests(self, name, start, schedule):
        """Takes requests from a schedule that several threads share. Latency is measured from the
        scheduled time, so it includes the wait for a free thread."""
        measurements = self.measurements[name]

        def done():
            elapsed = time.monotonic() - start
            measurements.latencies.append(elapsed - offset)
            measurements.seconds = max(measurements.seconds, elapsed)

        for number, offset in schedule:
            time.sleep(max(0, start + offset - time.monotonic()))
            lag = time.monotonic() - start - offset
            measurements.lags.append(lag)
            if lag > TIMEOUT_SECONDS:
                measurements.errors.append("NOT_SENT")
                continue
            try:
                getattr(self, name)(number, done)
            except REQUEST_ERRORS as error:
                measurements.errors.append(status_name(error))

    def verify(self):
        """Checks the final state of the store."""

    def check(self, condition, violation):
        if not condition:
            self.violations.append(violation)

    def read_all(self):
        return {item.key: item.value for page in self.store.pages(self.prefix) for item in page}


class Sessions(Workload):
    """Creates sessions, renews each one once, and reads recent sessions. A session must exist until
    its TTL has elapsed, and must then expire."""

    rates = {"create": 20, "renew": 20, "read": 40}
    delays = {"renew": 1, "read": 1}
    TTL = 3
    # The lifetime that a session must have, which allows for the resolution of the servers' clocks.
    MIN_LIFETIME = TTL - 0.1

    def prepare(self):
        self.sessions, self.valid_until = {}, {}

    def key(self, number):
        return b"%s%08d" % (self.prefix, number)

    def create(self, number, done):
        key, sent = self.key(number), time.monotonic()
        session = self.store.create_session(key, make_value(key), self.TTL)
        done()
        self.valid_until[number] = sent + self.MIN_LIFETIME
        self.sessions[number] = session

    def renew(self, number, done):
        if number in self.sessions:
            sent = time.monotonic()
            self.store.renew_session(self.sessions.pop(number))
            done()
            self.valid_until[number] = sent + self.MIN_LIFETIME

    def read(self, number, done):
        newest = number * self.rates["create"] // self.rates["read"]
        chosen = random.randint(max(0, newest - (self.TTL + 1) * self.rates["create"]), newest)
        key, valid_until = self.key(chosen), self.valid_until.get(chosen, 0)
        value = self.store.get(key)
        done()
        self.check(value is not None or time.monotonic() > valid_until, "a session expired early")
        self.check(value in (None, make_value(key)), "a value is corrupt")

    def verify(self):
        self.check(wait_until(lambda: not self.read_all()), "a session did not expire")


class Counter(Workload):
    """Increments one key. Every increment must be applied exactly once."""

    rates = {"increment": 50}

    def prepare(self):
        self.key = self.prefix + b"hits"
        self.attempts, self.results = [], []

    def increment(self, number, done):
        self.attempts.append(number)
        self.results.append(self.store.increment(self.key))
        done()

    def verify(self):
        total = self.store.read_counter(self.key)
        self.check(len(set(self.results)) == len(self.results), "two increments had one result")
        self.check(total >= len(self.results), "an increment was lost")
        self.check(total <= len(self.attempts), "an increment was applied twice")


class Queue(Workload):
    """Appends jobs to several queues, each of which has a hash tag and one consumer. The consumer
    reads the first job and deletes it. Every job must be consumed once, in order."""

    rates = {"enqueue": 20, "dequeue": 20}
    QUEUES = 4
    BACKLOG = 100

    def prepare(self):
        self.consumers = [threading.Lock() for _ in range(self.QUEUES)]
        # The mutex protects the sets of keys below.
        self.mutex = threading.Lock()
        # A job is waiting from its acknowledgment until a consumer claims it. It is consumed when
        # its deletion has been acknowledged.
        self.waiting, self.claimed, self.consumed = set(), set(), set()
        keys = [self.key(number) for number in range(self.BACKLOG)]
        self.store.put_batch([(key, make_value(key)) for key in keys])
        self.waiting.update(keys)

    def queue_prefix(self, number):
        return b"%s{queue%d}/" % (self.prefix, number % self.QUEUES)

    def key(self, number):
        return b"%s%08d" % (self.queue_prefix(number), number)

    def enqueue(self, number, done):
        key = self.key(self.BACKLOG + number)
        self.store.put(key, make_value(key))
        done()
        with self.mutex:
            if key not in self.claimed:
                self.waiting.add(key)

    def dequeue(self, number, done):
        prefix = self.queue_prefix(number)
        with self.consumers[number % self.QUEUES]:
            with self.mutex:
                oldest = min((key for key in self.waiting if key.startswith(prefix)), default=None)
            job = next((page[0] for page in self.store.pages(prefix, 1) if page), None)
            self.check(oldest is None or (job is not None and job.key <= oldest),
                       "a job was skipped")
            if job is not None:
                self.consume(job)
        done()

    def consume(self, job):
        self.check(job.key not in self.consumed, "a job was delivered twice")
        self.check(job.value == make_value(job.key), "a value is corrupt")
        with self.mutex:
            self.claimed.add(job.key)
            self.waiting.discard(job.key)
        self.store.delete_unchanged(job)
        with self.mutex:
            self.consumed.add(job.key)

    def verify(self):
        remaining = self.read_all().keys()
        self.check(self.waiting <= remaining, "a job was lost")
        self.check(self.consumed.isdisjoint(remaining), "a consumed job still exists")


# The header of a value that is overwritten. `sequence` numbers the writes of the key, `previous` is
# the number of its last acknowledged write, and `sent_us` is the monotonic time of the request.
Header = collections.namedtuple("Header", "sequence previous sent_us")


def parse_header(key, value, size):
    """Returns the Header of a value, or None if the value is missing or corrupt."""
    line = (value or b"").partition(b"\n")[0][:size - 1]
    return Header(*map(int, line.split())) if value == make_value(key, size, line) else None


class Overwrites(Workload):
    """The base class for a fixed set of keys, each of which has one writer at a time. A read must
    return an intact value that is at least as recent as the last acknowledged write."""

    KEYS = 0
    SIZE = 0

    def prepare(self):
        self.keys = [b"%s%04d" % (self.prefix, number) for number in range(self.KEYS)]
        self.writers = {key: threading.Lock() for key in self.keys}
        self.sent = dict.fromkeys(self.keys, 0)
        self.acknowledged = dict.fromkeys(self.keys, 0)
        # The key and the sequence number of each write that is in progress or has failed.
        self.uncertain = set()
        for number in range(self.KEYS):
            self.put(number, lambda: None)

    def put(self, number, done):
        key = self.keys[number % self.KEYS]
        with self.writers[key]:
            sequence = self.sent[key] = self.sent[key] + 1
            header = b"%d %d %d" % (sequence, self.acknowledged[key], time.monotonic_ns() // 1000)
            self.uncertain.add((key, sequence))
            self.store.put(key, make_value(key, self.SIZE, header))
            self.uncertain.remove((key, sequence))
            self.acknowledged[key] = sequence
        done()

    def check_value(self, key, value, acknowledged):
        header = parse_header(key, value, self.SIZE)
        self.check(header, "a value is missing or corrupt")
        if header:
            self.check(header.sequence >= acknowledged or (key, header.sequence) in self.uncertain,
                       "a read returned a stale value")

    def list(self, _, done):
        acknowledged = dict(self.acknowledged)
        values = self.read_all()
        done()
        self.check(list(values) == self.keys, "a listing has the wrong keys")
        for key in self.keys:
            self.check_value(key, values.get(key), acknowledged[key])

    def verify(self):
        self.list(0, lambda: None)


class Config(Overwrites):
    """Updates and lists a small prefix without a hash tag."""

    rates = {"put": 2, "list": 20}
    KEYS = 20
    SIZE = VALUE_BYTES


class Documents(Overwrites):
    """Writes and reads large values."""

    rates = {"put": 5, "get": 20}
    KEYS = 50
    SIZE = 100_000

    def get(self, _, done):
        key = random.choice(self.keys)
        acknowledged = self.acknowledged[key]
        value = self.store.get(key)
        done()
        self.check_value(key, value, acknowledged)


class Copy:
    """One watcher's copy of the keys of Config. A stream must not skip or repeat an event."""

    def __init__(self, watchers):
        self.watchers = watchers
        self.values = {}
        # The resume token or revision, or None if the existing keys must be loaded.
        self.position = None
        # The highest sequence number of each key.
        self.newest = {}
        # The key and the sequence number of each event that the current stream has delivered.
        self.delivered = set()

    def load(self, values, position):
        self.values, self.position = values, position
        for key, value in values.items():
            if header := self.parse(key, value):
                self.newest[key] = max(self.newest.get(key, 0), header.sequence)

    def apply(self, key, value):
        received_us = time.monotonic_ns() // 1000
        self.values[key] = value
        if not (header := self.parse(key, value)):
            return
        newest = self.newest.get(key, 0)
        self.watchers.check(header.previous <= newest, "a watch skipped an event")
        self.watchers.check((key, header.sequence) not in self.delivered,
                            "a watch repeated an event")
        self.delivered.add((key, header.sequence))
        # A resumed stream may repeat events of the previous stream, which are not measured again.
        if header.sequence > newest:
            self.newest[key] = header.sequence
            self.watchers.record_event((received_us - header.sent_us) / 1e6)

    def parse(self, key, value):
        header = parse_header(key, value, Config.SIZE)
        self.watchers.check(header, "a watched value is corrupt")
        return header


class Watchers(Workload):
    """The base class for clients that watch the keys of Config, each on its own connection.

    Python needs tens of milliseconds to receive one event on 300 streams, which would hide the
    latency of the server. The clients are therefore divided between two processes: a sample whose
    latency is measured, and the remaining clients, which run at a low priority. Both groups verify
    their events. They connect in one interleaved sequence, so that the sample is spread over the
    order in which a server notifies its watchers.
    """

    # This number is coprime to the number of nodes, so that the sample includes every node.
    SAMPLE_INTERVAL = 29
    CONNECTIONS_PER_SECOND = 200
    is_sample = None

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.events = self.measurements["watch"]
        self.copies, self.tasks = {}, []

    def connect(self, start):
        self.copies = {number: Copy(self) for number in range(self.settings.watchers)
                       if (number % self.SAMPLE_INTERVAL == 0) == self.is_sample}
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        for number, copy in self.copies.items():
            time.sleep(max(0, start + number / self.CONNECTIONS_PER_SECOND - time.monotonic()))
            self.tasks.append(asyncio.run_coroutine_threadsafe(self.follow(number, copy), loop))
        if not wait_until(lambda: all(copy.values for copy in self.running_copies())):
            raise TimeoutError(f"watches did not start; errors: {set(self.events.errors)}")

    async def follow(self, number, copy):
        """Keeps a copy up to date until the process exits."""
        while True:
            async with self.store.async_channel(number) as channel:
                try:
                    await self.store.watch(channel, self.prefix, copy)
                    status = "STREAM_ENDED"
                except REQUEST_ERRORS as error:
                    status = status_name(error)
            if status == "OUT_OF_RANGE":
                self.events.resets += 1
                copy.position = None
            else:
                self.events.errors.append(status)
            copy.delivered.clear()
            number += 1
            await asyncio.sleep(random.uniform(0.5, 1))

    def running_copies(self):
        """Returns the copies, or raises the exception of a watcher that has crashed."""
        for task in self.tasks:
            if task.done():
                task.result()
        return self.copies.values()

    def record_event(self, latency):
        self.events.count += 1
        if self.is_sample:
            self.events.latencies.append(latency)

    def run(self, start):
        self.events.seconds = self.settings.seconds

    def verify(self):
        def have_converged():
            values = self.read_all()
            return all(copy.values == values for copy in self.running_copies())
        self.check(wait_until(have_converged), "a watcher's copy differs from the store")


class SampledWatchers(Watchers):
    is_sample = True


class BackgroundWatchers(Watchers):
    is_sample = False

    def prepare(self):
        # On Linux, this affects the calling thread and the threads that it starts afterward.
        os.nice(10)


def make_batch(prefix, number):
    keys = (b"%s%010d" % (prefix, number * BATCH_KEYS + i) for i in range(BATCH_KEYS))
    return [(key, make_value(key)) for key in keys]


class Import(Workload):
    """Writes batches of new keys. Every key of an acknowledged batch must exist."""

    rates = {"batch": 10}

    def prepare(self):
        self.acknowledged = []

    def batch(self, number, done):
        self.store.put_batch(make_batch(self.prefix, number))
        done()
        self.acknowledged.append(number)

    def verify(self):
        values = self.read_all()
        self.check(all(values.get(key) == value for number in self.acknowledged
                       for key, value in make_batch(self.prefix, number)),
                   "an imported key is missing or corrupt")


class Export(Workload):
    """Reads a large prefix as fast as possible. One request is a complete export, which must return
    exactly the initial keys, in order."""

    rates = {"export": 0.5}

    def prepare(self):
        batches = [make_batch(self.prefix, number)
                   for number in range(self.settings.export_keys // BATCH_KEYS)]
        with concurrent.futures.ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(self.store.put_batch, batches))
        self.expected = [pair for batch in batches for pair in batch]

    def export(self, _, done):
        pages = list(self.store.pages(self.prefix))
        done()
        self.check([(item.key, item.value) for page in pages for item in page] == self.expected,
                   "an export differs from the stored keys")


# The classes of each workload, which share a key prefix and run in separate processes.
WORKLOADS = {
    "sessions": (Sessions,),
    "counter": (Counter,),
    "queue": (Queue,),
    "config": (Config, SampledWatchers, BackgroundWatchers),
    "documents": (Documents,),
    "import": (Import,),
    "export": (Export,),
}
