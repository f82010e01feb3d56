#pragma once

/* Loads the credentials with which norikvctl and the node authenticate each other. Options take
 * file names instead of secrets, because every local user can read the arguments of a process. */

#include "common/base/buf.h"
#include "common/secret/secret.h"

/* A path is NULL if its option was not given. */
struct credential_files {
    /* Setting `ca` or `cert` enables TLS. */
    const char *ca;
    const char *cert;
    const char *key;
    const char *token;

    /* The cluster secret takes precedence over `token`. */
    const char *secret;

    /* The name that the gRPC port's certificate must contain, or NULL for the host of its
     * address. */
    const char *server_name;

    /* The short ID of the cluster to which the node must belong, or NULL for any cluster. */
    const char *cluster;

    /* Enables TLS. Without `ca`, the system's trusted certificates are used. */
    bool tls;
};

struct credentials {
    bool tls;

    /* Borrowed from struct credential_files. */
    const char *server_name;

    /* Each buffer holds NUL-terminated PEM data, or is empty. */
    struct nk_buf ca;
    struct nk_buf cert;
    struct nk_buf key;

    /* The value of the Authorization header, or an empty string. */
    char authorization[sizeof "Bearer " + NK_TOKEN_SIZE];
};

void credentials_from_environment(struct credential_files *out_files);

bool credentials_use_tls(const struct credential_files *files);

/* Reads the files. Returns false and appends to `reason` on failure. The caller must call
 * credentials_deinit in either case. */
bool credentials_read(const struct credential_files *files, struct credentials *out_credentials,
                      struct nk_text *reason);
void credentials_deinit(struct credentials *credentials);
