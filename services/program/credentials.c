#include "services/program/program.h"

#define FILE_BYTES_MAX ((size_t)4096)

/* Reads a secret, or with `out_secret` NULL a token. */
static enum nk_err read_one(const char *setting, const char *path, struct nk_secret *out_secret,
                            char out_token[NK_TOKEN_SIZE], struct nk_text *reason)
{
    char memory[1024];
    struct nk_text why;
    nk_text_init(&why, memory, sizeof memory);
    struct nk_buf file = {0};
    enum nk_err err = env_posix_read_file(path, FILE_BYTES_MAX, &file, &why);
    if (err == NK_OK) {
        nk_text_printf(&why, "%s: ", path);
        err = out_secret != NULL ? nk_secret_parse(nk_buf_bytes(&file), out_secret, &why)
                                 : nk_token_parse(nk_buf_bytes(&file), out_token, &why);
    }
    nk_buf_deinit(&file);
    if (err != NK_OK) {
        nk_text_printf(reason, "%s %s", setting, memory);
    }
    return err;
}

enum nk_err program_credentials_read(struct program_credentials *credentials, bool has_users,
                                     struct nk_service_context *context, struct nk_text *reason)
{
    const struct nk_config *config = context->config;
    enum nk_err err = NK_OK;
    if (config->cluster.secret_file[0] != '\0') {
        err = read_one("cluster.secret_file", config->cluster.secret_file, &credentials->secret,
                       NULL, reason);
        context->secret = &credentials->secret;
    }
    if (err == NK_OK && has_users && config->auth.admin_token_file[0] != '\0') {
        err = read_one("auth.admin_token_file", config->auth.admin_token_file, NULL,
                       credentials->admin_token, reason);
        context->admin_token = credentials->admin_token;
    }
    if (err == NK_OK && config->auth.metrics_token_file[0] != '\0') {
        err = read_one("auth.metrics_token_file", config->auth.metrics_token_file, NULL,
                       credentials->metrics_token, reason);
        context->metrics_token = credentials->metrics_token;
    }
    return err;
}
