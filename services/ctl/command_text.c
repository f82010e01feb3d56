#include "services/ctl/command_text.h"

void ctl_append_argument(struct nk_buf *out, const char *word)
{
    static const char plain[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
                                "0123456789-_.,:/@+";
    if (word[0] != '\0' && word[strspn(word, plain)] == '\0') {
        nk_buf_printf(out, " %s", word);
        return;
    }
    nk_buf_printf(out, " '");
    for (; *word != '\0'; word++) {
        if (*word == '\'') {
            nk_buf_printf(out, "'\\''");
        } else {
            nk_buf_append_u8(out, (uint8_t)*word);
        }
    }
    nk_buf_printf(out, "'");
}

/* Appends an option, unless `value` is NULL. */
static void append_option(struct nk_buf *out, const char *name, const char *value)
{
    if (value == NULL) {
        return;
    }
    nk_buf_printf(out, " %s", name);
    size_t separator = out->size;
    ctl_append_argument(out, value);

    /* As a separate argument, such a value would be mistaken for an option. */
    if (value[0] == '-') {
        out->data[separator] = '=';
    }
}

void ctl_append_connection_options(struct nk_buf *out, const struct ctl_common *common)
{
    const struct credential_files *files = &common->files;
    append_option(out, "--addr", common->addresses);
    nk_buf_printf(out, "%s", files->tls ? " --tls" : "");
    append_option(out, "--ca-file", files->ca);
    append_option(out, "--server-name", files->server_name);
    append_option(out, "--cert-file", files->cert);
    append_option(out, "--key-file", files->key);
    append_option(out, "--secret-file", files->secret);
    append_option(out, "--token-file", files->secret == NULL ? files->token : NULL);
}

const char *ctl_cluster_options(const struct ctl_common *common)
{
    static struct nk_buf options;
    nk_buf_clear(&options);
    const char *id = ctl_cluster_id(common);
    append_option(&options, NK_CLUSTER_OPTION, id[0] != '\0' ? id : NULL);
    ctl_append_connection_options(&options, common);
    return (const char *)options.data;
}

void ctl_print_server_text(FILE *stream, const struct ctl_common *common, const char *text)
{
    char option[NK_CLUSTER_OPTION_SIZE];
    const char *id = ctl_cluster_id(common);
    (void)snprintf(option, sizeof option, " " NK_CLUSTER_OPTION " %s", id);
    for (const char *found; id[0] != '\0' && (found = strstr(text, option)) != NULL;
         text = found + strlen(option)) {
        (void)fprintf(stream, "%.*s%s", (int)(found - text), text, ctl_cluster_options(common));
    }
    (void)fprintf(stream, "%s\n", text);
}
