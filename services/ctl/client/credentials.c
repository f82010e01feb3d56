#include "services/ctl/client/credentials.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/units.h"
#include "common/base/user_text.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"

static const char *nonempty_env(const char *name)
{
    const char *value = getenv(name);
    return value != NULL && value[0] != '\0' ? value : NULL;
}

void credentials_from_environment(struct credential_files *out_files)
{
    *out_files = (struct credential_files){
        .ca = nonempty_env("NORIKVCTL_CA_FILE"),
        .cert = nonempty_env("NORIKVCTL_CERT_FILE"),
        .key = nonempty_env("NORIKVCTL_KEY_FILE"),
        .server_name = nonempty_env("NORIKVCTL_SERVER_NAME"),
        .token = nonempty_env("NORIKVCTL_TOKEN_FILE"),
    };
}

static bool read_pem(const char *path, struct nk_buf *out, struct nk_text *reason)
{
    if (path == NULL) {
        return true;
    }
    bool read = env_posix_read_file(path, NK_MIB, out, reason) == NK_OK;
    nk_user_text_normalize(out);
    nk_buf_append_u8(out, 0);
    if (read && strstr((const char *)out->data, "-----BEGIN ") == NULL) {
        nk_text_printf(reason, "%s: not a PEM file", path);
        nk_user_text_explain(nk_bytes_of(out->data, out->size - 1), reason);
        return false;
    }
    return read;
}

static bool read_token(const struct credential_files *files, char out_token[NK_TOKEN_SIZE],
                       struct nk_text *reason)
{
    if (files->secret == NULL) {
        return nk_token_load(env_posix_read_file, files->token, out_token, reason) == NK_OK;
    }
    struct nk_secret secret;
    if (nk_secret_load(env_posix_read_file, files->secret, &secret, reason) != NK_OK) {
        return false;
    }
    struct nk_clock clock = env_posix_clock();
    nk_proof_make(&secret, nk_wall_ms(&clock), out_token);
    return true;
}

bool credentials_use_tls(const struct credential_files *files)
{
    return files->tls || files->ca != NULL || files->cert != NULL || files->server_name != NULL;
}

bool credentials_read(const struct credential_files *files, struct credentials *out,
                      struct nk_text *reason)
{
    *out =
        (struct credentials){.tls = credentials_use_tls(files), .server_name = files->server_name};
    const char *const paths[] = {files->ca, files->cert, files->key, files->token, files->secret};
    for (size_t i = 0; i < NK_COUNT_OF(paths); i++) {
        if (paths[i] != NULL && nk_config_path_is_unexpanded(nk_bytes_of_string(paths[i]))) {
            nk_text_printf(reason, "%s " NK_CONFIG_UNEXPANDED_PATH_TEXT, paths[i]);
            return false;
        }
    }
    if ((files->cert == NULL) != (files->key == NULL)) {
        nk_text_add(reason, "--cert-file and --key-file must be used together");
        return false;
    }
    if (files->secret != NULL || files->token != NULL) {
        char token[NK_TOKEN_SIZE];
        if (!read_token(files, token, reason)) {
            return false;
        }
        (void)snprintf(out->authorization, sizeof out->authorization, "Bearer %s", token);
    }
    return read_pem(files->ca, &out->ca, reason) && read_pem(files->cert, &out->cert, reason) &&
           read_pem(files->key, &out->key, reason);
}

void credentials_deinit(struct credentials *credentials)
{
    nk_buf_deinit(&credentials->ca);
    nk_buf_deinit(&credentials->cert);
    nk_buf_deinit(&credentials->key);
}
