#include "services/program/program.h"

enum nk_err program_credentials_read(struct program_credentials *credentials, bool has_users,
                                     struct nk_service_context *context, struct nk_text *reason)
{
    const struct nk_config *config = context->config;
    char memory[1024];
    struct nk_text error;
    nk_text_init(&error, memory, sizeof memory);
    const char *setting = NULL;
    enum nk_err err = NK_OK;
    if (config->cluster.secret_file[0] != '\0') {
        setting = "cluster.secret_file";
        err = nk_secret_load(env_posix_read_file, config->cluster.secret_file, &credentials->secret,
                             &error);
        context->secret = &credentials->secret;
    }
    if (err == NK_OK && has_users && config->auth.admin_token_file[0] != '\0') {
        setting = "auth.admin_token_file";
        err = nk_token_load(env_posix_read_file, config->auth.admin_token_file,
                            credentials->admin_token, &error);
        context->admin_token = credentials->admin_token;
    }
    if (err == NK_OK && config->auth.metrics_token_file[0] != '\0') {
        setting = "auth.metrics_token_file";
        err = nk_token_load(env_posix_read_file, config->auth.metrics_token_file,
                            credentials->metrics_token, &error);
        context->metrics_token = credentials->metrics_token;
    }
    if (err != NK_OK) {
        nk_text_printf(reason, "%s %s", setting, memory);
    }
    return err;
}
