#include "tests/hostile/methods.h"

#include <ctype.h>
#include <stdio.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "proto/etcd/v3/election.pb-c.h"
#include "proto/etcd/v3/lock.pb-c.h"
#include "proto/grpc/health/v1/health.pb-c.h"
#include "proto/grpc/reflection/v1/reflection.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/norikv/v1/meta.pb-c.h"

struct service {
    const ProtobufCServiceDescriptor *descriptor;

    /* The weight of each of its methods. */
    uint32_t weight;
};

static const struct service etcd_services[] = {
    {&etcdserverpb__kv__descriptor, 100},
    {&etcdserverpb__watch__descriptor, 250},
    {&etcdserverpb__lease__descriptor, 50},
    {&etcdserverpb__cluster__descriptor, 10},
    {&etcdserverpb__maintenance__descriptor, 10},
    {&etcdserverpb__auth__descriptor, 10},
    {&v3lockpb__lock__descriptor, 20},
    {&v3electionpb__election__descriptor, 15},
};

static const struct service native_service = {&norikv__v1__kv__descriptor, 80};

/* The gateway denies most of the administrative calls, but only after it has received them. */
static const struct service common_services[] = {
    {&norikv__v1__admin__descriptor, 1},
    {&norikv__v1__meta__descriptor, 10},
    {&grpc__health__v1__health__descriptor, 5},
    {&grpc__reflection__v1__server_reflection__descriptor, 10},
};

/* The descriptors of protobuf-c do not mark streams. */
static const char *const request_streams[] = {
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/norikv.v1.Kv/Pipeline",
    "/norikv.v1.Kv/MultiWatch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
};

/* The routes that do not follow from the names of the service and the method. */
static const struct {
    const char *path;
    enum http_format format;
    const char *route;
} http_routes[] = {
    {"/etcdserverpb.KV/RangeStream", HTTP_NONE, ""},
    {"/etcdserverpb.Maintenance/Snapshot", HTTP_NONE, ""},
    {"/etcdserverpb.KV/Compact", HTTP_ETCD_JSON, "POST /v3/kv/compaction"},
    {"/etcdserverpb.Watch/Watch", HTTP_ETCD_JSON, "POST /v3/watch"},
    {"/etcdserverpb.Cluster/MemberList", HTTP_ETCD_JSON, "POST /v3/cluster/member/list"},
    {"/norikv.v1.Kv/Batch", HTTP_NATIVE_JSON, "POST /batch"},
    {"/norikv.v1.Kv/Txn", HTTP_NATIVE_JSON, "POST /txn"},
    {"/norikv.v1.Kv/Put", HTTP_NATIVE_QUERY, "PUT /kv/"},
    {"/norikv.v1.Kv/Get", HTTP_NATIVE_QUERY, "GET /kv/"},
    {"/norikv.v1.Kv/Delete", HTTP_NATIVE_QUERY, "DELETE /kv/"},
    {"/norikv.v1.Kv/Increment", HTTP_NATIVE_QUERY, "POST /kv/"},
    {"/norikv.v1.Kv/Touch", HTTP_NATIVE_QUERY, "PATCH /kv/"},
    {"/norikv.v1.Kv/Scan", HTTP_NATIVE_QUERY, "GET /kv"},
    {"/norikv.v1.Kv/Watch", HTTP_NATIVE_QUERY, "GET /watch"},
    {"/norikv.v1.Kv/GetTime", HTTP_NATIVE_QUERY, "GET /time"},
};

/* Derives a route such as /v3/lease/grant from Lease and LeaseGrant. */
static void derive_etcd_route(struct method *method, const char *service)
{
    const char *name = method->descriptor->name;
    size_t size = strlen(service);
    name += strncmp(name, service, size) == 0 && isupper((unsigned char)name[size]) ? size : 0;
    method->http_format = HTTP_ETCD_JSON;
    (void)snprintf(method->http_route, sizeof method->http_route, "POST /v3/%s/%s", service, name);
    for (char *letter = strchr(method->http_route, '/'); *letter != '\0'; letter++) {
        *letter = (char)tolower((unsigned char)*letter);
    }
}

static void add_service(struct methods *methods, struct service service, bool is_etcd)
{
    for (unsigned i = 0; i < service.descriptor->n_methods; i++) {
        NK_ASSERT(methods->count < NK_COUNT_OF(methods->items));
        struct method *method = &methods->items[methods->count++];
        *method = (struct method){.descriptor = &service.descriptor->methods[i],
                                  .weight = service.weight};
        (void)snprintf(method->path, sizeof method->path, "/%s/%s", service.descriptor->name,
                       method->descriptor->name);
        for (size_t j = 0; j < NK_COUNT_OF(request_streams); j++) {
            method->streams_requests |= strcmp(request_streams[j], method->path) == 0;
        }
        if (is_etcd) {
            derive_etcd_route(method, service.descriptor->short_name);
        }
        for (size_t j = 0; j < NK_COUNT_OF(http_routes); j++) {
            if (strcmp(http_routes[j].path, method->path) == 0) {
                method->http_format = http_routes[j].format;
                (void)snprintf(method->http_route, sizeof method->http_route, "%s",
                               http_routes[j].route);
            }
        }
    }
}

void methods_init(struct methods *methods, enum api api)
{
    methods->count = 0;
    for (size_t i = 0; i < NK_COUNT_OF(etcd_services) && api == API_ETCD; i++) {
        add_service(methods, etcd_services[i], true);
    }
    if (api == API_NATIVE) {
        add_service(methods, native_service, false);
    }
    for (size_t i = 0; i < NK_COUNT_OF(common_services); i++) {
        add_service(methods, common_services[i], false);
    }
}

struct method *methods_find(struct methods *methods, struct nk_bytes name)
{
    for (size_t i = 0; i < methods->count; i++) {
        if (nk_bytes_equal(nk_bytes_of_string(methods->items[i].path + 1), name)) {
            return &methods->items[i];
        }
    }
    return nullptr;
}

struct method *methods_pick(struct methods *methods, struct nk_prng *prng)
{
    struct method *picked = nullptr;
    uint64_t total = 0;
    for (size_t i = 0; i < methods->count; i++) {
        total += methods->items[i].weight;
        picked =
            nk_prng_below(prng, total) < methods->items[i].weight ? &methods->items[i] : picked;
    }
    return picked;
}
