#pragma once

/* Parses backup.s3.credentials_file. The access key ID and the session token are sent in headers,
 * so the parser rejects every file in which the secret key is evidently in the place of either. */

#include "common/base/err.h"
#include "common/base/text.h"
#include "common/base/units.h"

/* The size limit of a credentials file or a token. A session token can have several kilobytes. */
#define CREDENTIALS_BYTES_MAX ((size_t)(16 * NK_KIB))

/* The struct owns its strings. A zeroed struct is empty. */
struct credentials {
    char *access_key;
    char *secret;

    /* Empty unless the credentials are temporary. */
    char *session_token;
};

/* Copies the three values to the empty struct *out_credentials. Returns false if a key is empty or
 * a value has characters that it cannot contain. */
bool credentials_init(struct nk_bytes access_key, struct nk_bytes secret,
                      struct nk_bytes session_token, struct credentials *out_credentials);
void credentials_deinit(struct credentials *credentials);

/* Parses either AWS's shared credentials file, or the values on separate lines. Returns NK_INVALID
 * for any other file. `reason` never quotes the file. */
enum nk_err credentials_file_parse(struct nk_bytes file, struct credentials *out_credentials,
                                   struct nk_text *reason);
