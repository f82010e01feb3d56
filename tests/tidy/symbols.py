"""Checks that each external dependency is used only in its designated locations, and that PURE
libraries call only deterministic functions.

Both the included headers and the undefined symbols of the object files are checked, because macros
and hand-written prototypes can bypass a check of the headers alone."""

import os
import re
import subprocess
from collections import namedtuple

ExternalApi = namedtuple("Family", "name headers symbols allowed_paths")

# The headers and symbols of each API may be referenced only from the paths in `allowed_paths`.
EXTERNAL_APIS = (
    ExternalApi("ZeroMQ", r"c?zmq.*\.h",
                r"c?zmq_.*|z(sock|msg|frame|str|poller|loop|actor|auth|cert|sys)_.*",
                ("common/env_zmq", "tests/unit/env_zmq/secret_test.c")),
    ExternalApi("gRPC", r"grpc/.*", r"grpc_.*|gpr_.*",
                ("services/gateway/grpc", "services/ctl/client/grpc", "tests")),
    ExternalApi("libmicrohttpd", r"microhttpd.h", r"MHD_.*",
                ("common/http", "services/gateway/http", "tests/unit/http")),
    ExternalApi("libcurl", r"curl/.*", r"curl_.*",
                ("services/gateway/node_metrics", "services/admin/backup/target",
                 "services/ctl/client/http.c")),
    ExternalApi("Jansson", r"jansson.h", r"json_.*",
                ("common/data_json", "services/program/run_dir.c", "services/ctl/json",
                 "services/admin/backup/target/credentials.c")),
    ExternalApi("Expat", r"expat.h", r"XML_.*", ("services/admin/backup/target",)),
    ExternalApi("OpenSSL", r"openssl/.*", r"SSL_.*|EVP_.*|X509_.*",
                ("common/tls", "common/etcd_file/snapshot_writer.c",
                 "services/admin/backup/archive", "services/ctl/etcd",
                 "services/admin/backup/target/signature.c", "tests/unit",
                 "tests/hostile/tls_socket.c")),
    # Only other libraries use GnuTLS.
    ExternalApi("GnuTLS", r"gnutls/.*", r"gnutls_.*", ()),
    ExternalApi("libsodium", r"sodium.h", r"sodium_.*|crypto_.*|randombytes_.*",
                ("common/secret", "common/base/table_hash.c")),
    ExternalApi("ISA-L", r"isa-l.*", r"crc32_.*", ("common/base/crc32c.c",)),
    ExternalApi("libunistring", r"unistr\.h", r"u8_.*", ("common/base/utf8.c",)),
    ExternalApi("libarchive", r"archive(_entry)?\.h", r"archive_(write|entry)_.*",
                ("services/ctl/commands/debug_bundle.c",)),
    # The unit test calls LMDB directly in order to create files as a different release would write
    # them.
    ExternalApi("LMDB", r"lmdb.h", r"mdb_.*", ("common/meta_lmdb", "tests/unit/meta_lmdb")),
    ExternalApi("the system API for threads, clocks and files",
                r"pthread.h|threads.h|fcntl.h",
                r"pthread_.*|thrd_.*|mtx_.*|cnd_.*|clock_gettime|clock_nanosleep|gettimeofday|time|"
                r"nanosleep|usleep|sleep|open|open64|openat|openat64|creat|fopen|fopen64|fsync|"
                r"fdatasync|rename|renameat|unlink|unlinkat|fork|vfork|execv.*|posix_spawn.*|"
                r"getrandom|rand|srand|random|srandom",
                # gateway/grpc runs the threads of the gRPC workers, and node_metrics runs a
                # thread that fetches the metrics of other processes. meta_lmdb reads LMDB's file
                # to verify it. ctl/guard.c runs the command of "norikvctl lock". http/http.c
                # runs the HTTP thread.
                ("common/env_posix", "common/meta_lmdb", "services/server",
                 "common/service/mutex.c", "common/service/mutex.h",
                 "services/gateway/grpc", "services/gateway/node_metrics",
                 "services/ctl/guard.c", "common/http/http.c", "tests")),
)

PURE_SYMBOLS = {
    "memcpy", "memmove", "memset", "memcmp", "memchr", "malloc", "calloc", "realloc", "free",
    "strlen", "strcmp", "strncmp", "nk_assert_fail",
    # The key determines only the slots of hash tables, which callers cannot observe.
    "nk_table_hash_key",
    # Formatting into memory is deterministic because no NoriKV program sets a locale.
    "vsnprintf",
    # The results of these library functions depend only on their arguments.
    "crc32_iscsi", "crypto_shorthash_siphash24", "u8_check", "u8_mbtoucr",
    # The compiler emits these for stack protection and position-independent code.
    "__stack_chk_fail", "__stack_chk_guard", "_GLOBAL_OFFSET_TABLE_",
}
# On arm64, the compiler implements atomic operations as calls to its runtime library.
ATOMIC_SYMBOLS = re.compile(r"__aarch64_(cas|swp|ldadd|ldclr|ldeor|ldset)\d+_\w+")
# This global is allowed because it exists only in builds with bug injection and is written once,
# before the first thread starts.
INJECTED_BUG = "nk_injected_bug"
SANITIZER_SYMBOLS = re.compile(r"__(asan|ubsan|tsan|sanitizer|sancov|odr_asan|start___sancov|"
                               r"stop___sancov)_.*|__odr_asan\..*|___asan_.*|\.LASAN.*")
# _FORTIFY_SOURCE replaces memcpy with __memcpy_chk, open with __open_2, and so on.
FORTIFIED_SYMBOL = re.compile(r"^__(\w+)_(?:chk|2)$")
WRITABLE_SECTION = re.compile(r"(\.data|\.bss|\.tdata|\.tbss|\*COM\*)(\..*)?")
# These sections are read-only after relocation.
CONSTANT_SECTION = re.compile(r"\.data\.rel\.ro(\..*)?")

SYSTEM_INCLUDE = re.compile(r"^[ \t]*#[ \t]*include[ \t]+<([^>]+)>", re.MULTILINE)


class Symbol(namedtuple("Symbol", "member section name")):
    @property
    def undefined(self):
        return self.section == "*UND*"


def symbols_of(paths):
    """Returns all symbols in the given object files and archives. Symbol.member is the path of the
    object file or the name of the archive member."""
    if not paths:
        return []
    # objdump exits with status 1 if a file is missing or is not an object file, which raises an
    # exception here.
    dump = subprocess.run(["objdump", "-t", *paths], check=True, capture_output=True, text=True)
    found = []
    member = None
    for line in dump.stdout.splitlines():
        header = re.fullmatch(r"(.+):\s+file format .*", line)
        if header:
            member = header.group(1)
            continue
        entry = re.fullmatch(r"[0-9a-f]{8,16} .{7} (\S+)\t[0-9a-f]+(?: \.\w+)? +(\S+)", line)
        if entry:
            name = FORTIFIED_SYMBOL.sub(r"\1", entry.group(2))
            found.append(Symbol(member, entry.group(1), name))
    return found


def _is_allowed(file, api):
    return any(file == path or file.startswith(path + "/") for path in api.allowed_paths)


def check_includes(tree):
    problems = []
    for file in tree.files:
        if not file.endswith((".c", ".h")):
            continue
        for header in SYSTEM_INCLUDE.findall(tree.read(file)):
            for api in EXTERNAL_APIS:
                if re.fullmatch(api.headers, header) and not _is_allowed(file, api):
                    problems.append(f"{file}: includes <{header}>; {api.name} is allowed only in "
                                    + (", ".join(api.allowed_paths) or "other libraries"))
    return problems


def _objects(tree):
    """Returns a map from object file to source file for all sources in common/ and services/."""
    objects = {}
    for file in tree.files:
        if not file.endswith(".c") or not file.startswith(("common/", "services/")):
            continue
        directory, name = os.path.split(file)
        targets = os.path.join(tree.build, directory, "CMakeFiles")
        if os.path.isdir(targets):
            for target in sorted(os.listdir(targets)):
                path = os.path.join(targets, target, name + ".o")
                if os.path.exists(path):
                    objects[path] = file
    return objects


def check_external_apis(tree):
    problems = check_includes(tree)
    objects = _objects(tree)
    if not objects:
        return problems + [f"no object files in {tree.build}; build first"]
    for symbol in symbols_of(list(objects)):
        if not symbol.undefined:
            continue
        file = objects[symbol.member]
        for api in EXTERNAL_APIS:
            if re.fullmatch(api.symbols, symbol.name) and not _is_allowed(file, api):
                problems.append(f"{file}: calls {symbol.name}; {api.name} is allowed only in "
                                + (", ".join(api.allowed_paths) or "other libraries"))
    return problems


def _all_dependencies(tree, library):
    """Returns the library's direct and transitive dependencies, except for header-only ones."""
    found = {}
    waiting = list(library.dependencies)
    while waiting:
        name = waiting.pop()
        if name not in found:
            found[name] = tree.libraries[name]
            waiting.extend(tree.libraries[name].dependencies)
    return [lower for lower in found.values() if not lower.interface]


def check_purity(tree):
    problems = []
    sanitized = _is_sanitized(tree)
    for library in tree.libraries.values():
        if not library.pure or library.interface:
            continue
        archive = tree.archive_of(library)
        if not os.path.exists(archive):
            problems.append(f"{library.name}: {archive} is not built")
            continue
        own = symbols_of([archive])
        lower = symbols_of([tree.archive_of(below) for below in _all_dependencies(tree, library)])
        known = PURE_SYMBOLS | {symbol.name for symbol in own + lower if not symbol.undefined}
        for symbol in own:
            if sanitized and SANITIZER_SYMBOLS.fullmatch(symbol.name):
                continue
            where = f"{library.name} ({symbol.member})"
            if (symbol.undefined and symbol.name not in known
                    and not ATOMIC_SYMBOLS.fullmatch(symbol.name)):
                problems.append(f"{where}: PURE library references {symbol.name}")
            if (_is_writable(symbol) and not symbol.name.startswith(".")
                    and symbol.name != INJECTED_BUG):
                problems.append(f"{where}: PURE library has writable data: {symbol.name}")
    return problems


def _is_writable(symbol):
    return (WRITABLE_SECTION.fullmatch(symbol.section) is not None
            and CONSTANT_SECTION.fullmatch(symbol.section) is None)


def _is_sanitized(tree):
    with open(os.path.join(tree.build, "CMakeCache.txt"), encoding="utf-8") as cache:
        return re.search(r"^NK_SANITIZE:\w+=.+$", cache.read(), re.MULTILINE) is not None


# The call graph between the files of a library must be acyclic. These libraries are exempt because
# they still contain cycles.
CYCLES_ALLOWED = ("raft",)


def files_in_cycles(archive_symbols):
    """Returns the archive members that are part of a call cycle or on a path between cycles."""
    defined_in = {symbol.name: symbol.member for symbol in archive_symbols if not symbol.undefined}
    calls = {(symbol.member, defined_in[symbol.name]) for symbol in archive_symbols
             if symbol.undefined and symbol.name in defined_in}
    while True:
        callers, called = {a for a, _ in calls}, {b for _, b in calls}
        remaining = {(a, b) for a, b in calls if a in called and b in callers}
        if remaining == calls:
            return sorted(callers)
        calls = remaining


def check_cycles(tree):
    problems = []
    for library in tree.libraries.values():
        if library.interface or library.name in CYCLES_ALLOWED:
            continue
        archive = tree.archive_of(library)
        if not os.path.exists(archive):
            problems.append(f"{library.name}: {archive} is not built")
            continue
        cycle_members = files_in_cycles(symbols_of([archive]))
        if cycle_members:
            problems.append(f"{library.name}: dependency cycle between files: "
                            + ", ".join(cycle_members))
    return problems


def check_simulator(tree):
    simulator = os.path.join(tree.build, "tests/sim/norikv-sim")
    if not os.path.exists(simulator):
        return [f"{simulator} is not built"]
    listing = subprocess.run(["readelf", "-d", simulator], check=True, capture_output=True,
                             text=True).stdout
    needed = re.findall(r"\(NEEDED\).*\[(.+)\]", listing)
    return [f"norikv-sim links {library}; roles must perform I/O through common/env"
            for library in needed if re.match(r"lib(grpc|gpr|c?zmq|microhttpd|lmdb|curl)", library)]
