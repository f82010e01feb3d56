#pragma once

/* The methods of all services that a gateway serves, taken from their descriptors. */

#include <protobuf-c/protobuf-c.h>

#include "common/base/bytes.h"
#include "common/base/prng.h"

enum api {
    API_ETCD,
    API_NATIVE,
};

enum protocol {
    PROTOCOL_GRPC,
    PROTOCOL_HTTP,
    PROTOCOL_COUNT,
};

/* How the HTTP port accepts a method's request. */
enum http_format {
    HTTP_NONE,
    HTTP_ETCD_JSON,
    HTTP_NATIVE_JSON,
    /* The key is in the path if that ends with a slash, the value is the body, and the other fields
     * are in the query. */
    HTTP_NATIVE_QUERY,
};

struct method {
    /* The gRPC path, such as "/etcdserverpb.KV/Put". A plan omits the first slash. */
    char path[96];
    const ProtobufCMethodDescriptor *descriptor;
    bool streams_requests;

    enum http_format http_format;

    /* The start of the request line, such as "POST /v3/kv/put". */
    char http_route[64];

    /* The relative probability that methods_pick returns this method. */
    uint32_t weight;
};

struct methods {
    size_t count;
    struct method items[128];
};

/* Lists the methods of one API, and those of the services that belong to neither. */
void methods_init(struct methods *methods, enum api api);

/* Returns the method with this path, which lacks the first slash, or NULL. */
struct method *methods_find(struct methods *methods, struct nk_bytes name);
struct method *methods_pick(struct methods *methods, struct nk_prng *prng);
