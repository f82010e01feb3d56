#pragma once

/* Reads the certificate of a user's issuer, in the forms that nk_authority_parse accepts. Both
 * functions reject an expired authority. On failure, they append the cause to `reason`. On success,
 * the caller frees the result with nk_authority_deinit. */

#include "common/tls/tls.h"

#define CTL_AUTHORITIES_BYTES_MAX ((size_t)1024 * 1024)

bool ctl_issuer_read(const char *path, struct nk_authority *out_authority, struct nk_text *reason);
bool ctl_issuer_parse(struct nk_bytes pem, struct nk_authority *out_authority,
                      struct nk_text *reason);
