#pragma once

/* How norikvctl proves who it is, and knows the node.  Options name files, never what they have:
 * every user of a machine can read the arguments of a process. */

#include "common/base/buf.h"
#include "common/secret/secret.h"

/* NULL: not given. */
struct credential_files {
    const char *ca; /* with it or `cert`: TLS */
    const char *cert;
    const char *key;
    const char *token;
    const char *secret; /* counts before `token` */
    bool tls;           /* with the authorities of the system, if there is no `ca` */
};

struct credentials {
    bool tls;
    struct nk_buf ca; /* PEM with a NUL; empty: none */
    struct nk_buf cert;
    struct nk_buf key;
    char authorization[sizeof "Bearer " + NK_TOKEN_SIZE]; /* the header's value; "": none */
};

void credentials_from_environment(struct credential_files *out_files);

/* False: `reason` says why not.  The caller ends with credentials_deinit in any case. */
bool credentials_read(const struct credential_files *files, struct credentials *out_credentials,
                      struct nk_text *reason);
void credentials_deinit(struct credentials *credentials);
