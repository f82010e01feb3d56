#include "common/secret/secret.h"

#define FILE_BYTES_MAX ((size_t)4096)

/* Loads a secret if `out_secret` is not NULL, and a token otherwise. */
static enum nk_err load_credential(nk_read_file_fn *read_file, const char *path,
                                   struct nk_secret *out_secret, char *out_token,
                                   struct nk_text *reason)
{
    struct nk_buf file = {0};
    enum nk_err err = read_file(path, FILE_BYTES_MAX, &file, reason);
    if (err == NK_OK) {
        char memory[256];
        struct nk_text parse_error;
        nk_text_init(&parse_error, memory, sizeof memory);
        err = out_secret != NULL ? nk_secret_parse(nk_buf_bytes(&file), out_secret, &parse_error)
                                 : nk_token_parse(nk_buf_bytes(&file), out_token, &parse_error);
        if (err != NK_OK) {
            nk_text_printf(reason, "%s: %s", path, memory);
        }
    }
    nk_buf_deinit(&file);
    return err;
}

enum nk_err nk_secret_load(nk_read_file_fn *read_file, const char *path,
                           struct nk_secret *out_secret, struct nk_text *reason)
{
    return load_credential(read_file, path, out_secret, NULL, reason);
}

enum nk_err nk_token_load(nk_read_file_fn *read_file, const char *path,
                          char out_token[NK_TOKEN_SIZE], struct nk_text *reason)
{
    return load_credential(read_file, path, NULL, out_token, reason);
}
