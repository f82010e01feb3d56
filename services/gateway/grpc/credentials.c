#include "services/gateway/grpc/internal.h"

#include <arpa/inet.h>
#include <grpc/grpc_security.h>
#include <grpc/support/alloc.h>
#include <stdlib.h>

/* Parses gRPC's peer string, for example "ipv4:10.0.0.1:4711", "ipv6:%5B::1%5D:4711" or
 * "ipv6:%5Bfe80::1%25eth0%5D:4711". */
struct nk_endpoint rpc_peer_address(grpc_call *call)
{
    struct sockaddr_in ipv4 = {.sin_family = AF_INET};
    struct sockaddr_in6 ipv6 = {.sin6_family = AF_INET6};
    struct nk_endpoint peer = {.port = 0};
    char *text = grpc_call_get_peer(call);
    char *colon = strrchr(text, ':');
    if (colon != NULL) {
        *colon = '\0';
        if (strncmp(text, "ipv4:", 5) == 0 && inet_pton(AF_INET, text + 5, &ipv4.sin_addr) == 1) {
            peer = nk_endpoint_of(&ipv4);
        } else if (strncmp(text, "ipv6:%5B", 8) == 0) {
            text[8 + strcspn(text + 8, "%")] = '\0';
            (void)inet_pton(AF_INET6, text + 8, &ipv6.sin6_addr);
            peer = nk_endpoint_of(&ipv6);
        }
        peer.port = (uint16_t)strtoul(colon + 1, NULL, 10);
    }
    gpr_free(text);
    return peer;
}

static void read_certificate_name(grpc_call *call, struct gateway_caller *out_caller)
{
    grpc_auth_context *context = grpc_call_auth_context(call);
    if (context == NULL) {
        return;
    }
    grpc_auth_property_iterator names =
        grpc_auth_context_find_properties_by_name(context, GRPC_X509_CN_PROPERTY_NAME);
    const grpc_auth_property *name = grpc_auth_property_iterator_next(&names);
    if (name != NULL && name->value_length < sizeof out_caller->certificate_name &&
        memchr(name->value, 0, name->value_length) == NULL) {
        memcpy(out_caller->certificate_name, name->value, name->value_length);
    }
    grpc_auth_context_release(context);
}

void rpc_read_credentials(const struct gateway_grpc *frontend, grpc_call *call,
                          const grpc_metadata_array *metadata, struct gateway_caller *out_caller)
{
    for (size_t i = 0; i < metadata->count; i++) {
        if (grpc_slice_str_cmp(metadata->metadata[i].key, "authorization") == 0) {
            const grpc_slice *value = &metadata->metadata[i].value;

            /* A duplicate header makes the token invalid. */
            bool is_first = out_caller->token[0] == '\0';
            nk_token_of_header(
                nk_bytes_of(GRPC_SLICE_START_PTR(*value), is_first ? GRPC_SLICE_LENGTH(*value) : 0),
                out_caller->token);
        }
    }
    if (frontend->has_client_certificates && out_caller->token[0] == '\0') {
        read_certificate_name(call, out_caller);
    }
}
