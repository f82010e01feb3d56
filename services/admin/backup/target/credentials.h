#pragma once

/* Obtains the S3 credentials from the source that the settings name: a file, the Security Token
 * Service or a container credentials endpoint. Nothing is taken from AWS's environment variables,
 * and there are no default endpoints. */

#include "services/admin/backup/target/credentials_file.h"
#include "services/admin/backup/target/target.h"

#include "http.h"

struct credentials_source;

/* Returns whether an endpoint that grants credentials uses TLS or is on this machine. NoriKV uses
 * no other endpoint, because the request contains a token and the response contains a secret
 * key. */
bool credentials_url_is_safe(const char *url);

/* Borrows all arguments. */
struct credentials_source *credentials_source_new(const struct nk_config *config,
                                                  const struct admin_target_system *system,
                                                  struct http_client *client);
void credentials_source_free(struct credentials_source **source);

/* Returns the name of the setting that selects the source. */
const char *credentials_source_setting(const struct credentials_source *source);

/* Copies the current credentials to the empty struct *out_credentials. Returns NK_IO if a retry may
 * succeed, and otherwise NK_DENIED. May block, and may be called on any thread. */
enum nk_err credentials_source_get(struct credentials_source *source,
                                   struct credentials *out_credentials, struct nk_text *reason);

/* Discards the cached credentials, because S3 has reported that they have expired. */
void credentials_source_expire(struct credentials_source *source);
