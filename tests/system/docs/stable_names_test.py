"""Checks that every name in deploy/docs/reference/stable-names.txt still exists.

Each section of that file has a function here that returns the names of that kind which the programs
and the client libraries provide, in the file's notation. Other tests check the behavior."""

import importlib
import inspect
import pathlib
import re
import subprocess
import sys

import grpc
import yaml
from google.protobuf import descriptor_pb2

from support import clients, harness

REFERENCE = harness.SOURCE / "deploy/docs/reference"
LIBRARIES = harness.SOURCE / "proto/clients"
SERVERS = ("server", *harness.ROLES)


def read_stable_names():
    """Returns the set of lines in each section of the file."""
    text = re.sub(r"(?m)^#.*\n", "", (REFERENCE / "stable-names.txt").read_text("utf-8"))
    sections = (block.strip().splitlines() for block in text.split("\n\n"))
    return {heading.strip("[]"): set(lines) for heading, *lines in sections}


STABLE = read_stable_names()


def output(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


def read_sources(directory, pattern):
    return "\n".join(path.read_text("utf-8") for path in (LIBRARIES / directory).glob(pattern)
                     if not path.stem.endswith("_test"))


# ---- gRPC ----

def native_methods():
    for name in ("kv", "meta", "admin"):
        file = clients.stub_module(f"norikv.v1.{name}_pb2").DESCRIPTOR
        for service in file.services_by_name.values():
            yield from service.methods


def signature_of(method):
    service = descriptor_pb2.ServiceDescriptorProto()
    method.containing_service.CopyToProto(service)
    declared = service.method[method.index]
    return (f"{method.containing_service.full_name}/{method.name} "
            f"({'stream ' * declared.client_streaming}{method.input_type.name}) "
            f"({'stream ' * declared.server_streaming}{method.output_type.name})")


def is_served(node, path):
    """Sends a malformed request, which a method that exists rejects without any effect."""
    with clients.channel(node.rpc_address) as channel:
        call = channel.stream_stream(f"/{path}")(iter([b"\xff"]), timeout=harness.TIMEOUT_S)
        try:
            next(call, None)
        except grpc.RpcError as error:
            assert error.code() not in clients.TRANSIENT_CODES, error
            return error.code() != grpc.StatusCode.UNIMPLEMENTED
        return True


def grpc_methods(node, candidates):
    signatures = set(map(signature_of, native_methods()))
    return {line for line in candidates if is_served(node, line.split()[0])
            and (line in signatures or not line.startswith("norikv."))}


def type_of(field):
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        return f"map<{','.join(map(type_of, field.message_type.fields))}>"
    named = field.message_type or field.enum_type
    scalar = descriptor_pb2.FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    return "repeated " * (field.label == field.LABEL_REPEATED) + (named.name if named else scalar)


def grpc_fields(_node, _candidates):
    """Returns the fields and enum values that the stable native methods can send or receive."""
    pending = [message for method in native_methods()
               if signature_of(method) in STABLE["grpc-methods"]
               for message in (method.input_type, method.output_type)]
    visited, names = set(), set()
    while pending:
        message = pending.pop()
        if message in visited or message.GetOptions().map_entry:
            continue
        visited.add(message)
        for field in message.fields:
            names.add(f"{field.full_name} = {field.number} {type_of(field)}")
            if field.message_type is not None:
                pending.append(field.message_type)
            if field.enum_type is not None:
                names.update(f"{field.enum_type.full_name}.{value.name} = {value.number}"
                             for value in field.enum_type.values)
    return {name.removeprefix("norikv.v1.") for name in names}


def strings_in_programs(_node, candidates):
    """Returns the candidates that are string constants, or precede a colon in one."""
    programs = b"".join(pathlib.Path(harness.program(role)).read_bytes()
                        for role in ("gateway", "shardhost"))
    return {text for text in candidates
            if re.search(b"\0" + re.escape(text.encode()) + b"[\0:]", programs)}


# ---- HTTP ----

def http_routes(node, candidates):
    """Returns the candidates that the gateway serves. The malformed body and the missing parameters
    keep the streaming routes from starting."""
    def is_routed(method, path):
        node.http("gateway", "PUT", "/kv/key", b"1")
        response = node.http("gateway", method, path.replace("{key}", "key"),
                             b"?" if method in ("PUT", "POST") else None)
        return response.status not in (404, 405, 501)
    return {line for line in candidates if is_routed(*line.split())}


def read_openapi():
    """Returns the OpenAPI document, which openapi_test.py compares with the server."""
    return yaml.safe_load((REFERENCE / "openapi.yaml").read_text("utf-8"))


def http_parameters(_node, _candidates):
    document = read_openapi()
    shared = document["components"]["parameters"]
    return {f"{method.upper()} {path} "
            + (shared[each["$ref"].rpartition("/")[2]] if "$ref" in each else each)["name"]
            for path, operations in document["paths"].items()
            for method, operation in operations.items() if method != "parameters"
            for each in operation.get("parameters", ())}


def http_fields(_node, _candidates):
    """Returns the response headers of a get, and the fields of all JSON bodies."""
    document = read_openapi()
    return {*document["paths"]["/kv/{key}"]["get"]["responses"]["200"]["headers"],
            *(f"{name}.{field}" for name, schema in document["components"]["schemas"].items()
              for field in schema.get("properties", ()))}


def health_fields(node, _candidates):
    def page_with_a_shard():
        page = node.page("gateway", "/health")
        return page.get("shards") and page
    page = harness.wait_for(page_with_a_shard, "/health to list a shard")
    return {*page, *(f"{name}.{field}" for name in ("nodes", "shards") for field in page[name][0])}


def metrics(node, _candidates):
    """Returns each metric with its type, alone and with each of its labels."""
    node.http("gateway", "GET", "/kv/key")
    page = node.http("gateway", "GET", "/metrics").body.decode()
    names = set()
    for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", page):
        labels = "".join(re.findall(rf"(?m)^{name}(?:_count)?({{.*}})", page))
        names.add(f"{name} {kind}")
        names.update(f"{name} {kind} {label}" for label in re.findall(r'[{,](\w+)="', labels))
    return names


# ---- Programs ----

def log_fields(node, _candidates):
    return set.intersection(*map(set, node.log()))


def settings(_node, _candidates):
    """Returns each setting and alias, alone and with its default, and each additional variable."""
    text = output(harness.program("server"), "--help").partition("\nKeys:\n")[2]
    names = set(re.findall(r"; variable (\w+)", text))
    for name, notes in re.findall(r"(?m)^  (\S+) .*\((.*)\)$", text):
        for spelling in (name, *re.findall(r"; alias ([\w.]+)", notes)):
            names.add(spelling)
            if default := re.match(r"default ([^;]+)", notes):
                names.add(f"{spelling} = {default[1]}")
    return names


def server_flags(_node, _candidates):
    """Returns the flags that all five server programs have."""
    return set.intersection(*(
        set(re.findall(r"(?m)(?:^  |; flag | or )(--[a-z-]+)",
                       output(harness.program(role), "--help"))) for role in SERVERS))


def norikvctl(_node, _candidates):
    """Returns the global options, the commands, and each command with each of its options."""
    def options_in(text):
        return re.findall(r"(?m)^  (--[a-z0-9-]+)", text)
    overview = output(harness.CTL, "--help")
    names = {*options_in(overview), *re.findall(r"\((NORIKV\w+)\)", overview)}
    for command, subcommands in re.findall(r"(?m)^  (?!help|norikvctl)([a-z][a-z-]*) ([a-z|-]*)",
                                           overview):
        names.add(command)
        words = subcommands.split("|") + options_in(output(harness.CTL, "help", command))
        names.update(f"{command} {word}" for word in words if word)
    return names


# ---- Client libraries ----

def go_client(_node, _candidates):
    source = re.sub(r"//.*", "", read_sources("go", "*.go"))
    names = set(re.findall(r"(?m)^(?:func|type) ([A-Z]\w*)", source))
    for block in re.findall(r"(?ms)^(?:const|var) \($(.*?)^\)", source):
        names.update(re.findall(r"(?m)^\t([A-Z]\w*)", block))
    names.update(map(".".join, re.findall(r"(?m)^func \(\w+ \*?([A-Z]\w*)\) ([A-Z]\w*)", source)))
    for owner, body in re.findall(r"(?ms)^type ([A-Z]\w*) struct {$(.*?)^}", source):
        for fields in re.findall(r"(?m)^\t([A-Z]\w*(?:, \w+)*)", body):
            names.update(f"{owner}.{field}" for field in fields.split(", "))
    return names


def python_names(module):
    """Returns a module's exports, their public attributes, and the parameters of the client."""
    names = set(module.__all__)
    for owner in module.__all__:
        value = getattr(module, owner)
        if not inspect.isclass(value):
            continue
        for base in value.__mro__:
            if base.__module__.startswith("norikv_client"):
                assigned = re.findall(r"self\.(\w+) = ", inspect.getsource(base))
                names.update(f"{owner}.{member}"
                             for member in (*vars(base), *inspect.get_annotations(base), *assigned)
                             if not member.startswith("_"))
    for name, method in inspect.getmembers(module.Client, inspect.isfunction):
        if name == "__init__" or name[0] != "_":
            names.update(f"Client.{name}({parameter})".replace(".__init__", "")
                         for parameter in list(inspect.signature(method).parameters)[1:])
    return names


def python_client(_node, _candidates):
    sys.path.insert(0, str(LIBRARIES / "python"))
    blocking, aio = map(importlib.import_module, ("norikv_client", "norikv_client.aio"))
    aio_names = python_names(aio)
    # The asyncio module has its own versions of some classes, which must have the same names.
    return {name for name in python_names(blocking)
            if name in aio_names or re.match(r"\w+", name)[0] not in aio.__all__}


def typescript_client(_node, _candidates):
    index = read_sources("node/src", "index.ts")
    assert 'export type * from "./types"' in index
    exported = set(re.findall(r"(?m)^export \w+ (\w+)", read_sources("node/src", "types.ts")))
    exported.update(re.findall(r"\w+", "".join(re.findall(r"{[^}]*}", index))))
    exported.discard("type")
    return exported | {
        f"{owner}.{member}"
        for owner, body in re.findall(r"(?ms)^export (?:class|interface) (\w+)[^\n]*{$(.*?)^}",
                                      read_sources("node/src", "*.ts")) if owner in exported
        for member in re.findall(r"(?m)(?:^  (?:async |get )?|readonly )(\w+)[(<?:]", body)}


PROVIDERS = {function.__name__.replace("_", "-"): function for function in (
    grpc_methods, grpc_fields, http_routes, http_parameters, http_fields, health_fields, metrics,
    log_fields, settings, server_flags, norikvctl, go_client, python_client, typescript_client)}
PROVIDERS |= dict.fromkeys(("error-prefixes", "health-reasons"), strings_in_programs)


class StableNames(harness.NodeTest):
    def test_no_stable_name_has_disappeared(self):
        self.assertEqual(STABLE.keys(), PROVIDERS.keys())
        for section, provider in PROVIDERS.items():
            with self.subTest(section):
                missing = STABLE[section] - provider(self.node, STABLE[section])
                self.assertEqual(sorted(missing), [], "see deploy/docs/reference/compatibility.md")

    def test_names_that_do_not_exist_are_not_found(self):
        for provider, name in ((grpc_methods, "etcdserverpb.KV/Missing"),
                               (grpc_methods, "etcdserverpb.Cluster/MemberAdd"),
                               (grpc_methods, "norikv.v1.Kv/Put (GetRequest) (PutResponse)"),
                               (http_routes, "GET /missing"), (http_routes, "PUT /health"),
                               (http_routes, "POST /v3/cluster/member/add"),
                               (strings_in_programs, "LEADER")):
            self.assertEqual(provider(self.node, {name}), set())

    def test_the_key_value_api_is_listed_completely(self):
        """A new method or field of this API is stable from its first release."""
        self.assertLessEqual({signature_of(method) for method in native_methods()
                              if method.containing_service.name != "Admin"}, STABLE["grpc-methods"])
        self.assertEqual(grpc_fields(self.node, None), STABLE["grpc-fields"])


if __name__ == "__main__":
    harness.main()
