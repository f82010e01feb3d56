/* Generates the output of --print-config and --help from the table of keys. */

#include "common/config/config.h"

#include "common/base/assert.h"
#include "common/base/units.h"

#include "settings.h"
#include "value.h"

#define COMMENT_COLUMN ((size_t)44)
#define HELP_COLUMN    ((size_t)36)

static void pad_to(struct nk_buf *out, size_t line_start, size_t column)
{
    nk_buf_append_u8(out, ' ');
    while (out->size - line_start < column) {
        nk_buf_append_u8(out, ' ');
    }
}

/* ---- --print-config ---- */

static void append_indent(struct nk_buf *out, size_t depth)
{
    for (size_t i = 0; i < depth; i++) {
        nk_buf_append_string(out, "  ");
    }
}

/* Writes the section headers that `name` does not share with `previous`. Returns the last component
 * of `name` and stores its depth. */
static const char *open_sections(struct nk_buf *out, const char *previous, const char *name,
                                 size_t *out_depth)
{
    const char *part = name;

    /* Whether `previous` shares all components before `part`. */
    bool shared = true;
    *out_depth = 0;
    for (const char *dot = strchr(part, '.'); dot != NULL; dot = strchr(part, '.')) {
        size_t size = (size_t)(dot + 1 - name);
        shared = shared && strncmp(previous, name, size) == 0;
        if (!shared) {
            append_indent(out, *out_depth);
            nk_buf_append(out, nk_bytes_of(part, (size_t)(dot - part)));
            nk_buf_append_string(out, ":\n");
        }
        part = dot + 1;
        (*out_depth)++;
    }
    return part;
}

/* Returns whether a URL, with or without a scheme, has a path other than "/". */
static bool has_url_path(const char *url)
{
    const char *scheme_end = strstr(url, "://");
    const char *slash = strchr(scheme_end != NULL ? scheme_end + strlen("://") : url, '/');
    return slash != NULL && slash[1] != '\0';
}

/* Returns whether the value of `key` is a URL that may have a token in its user information, query
 * or path. The path of an s3:// URL is not secret, because it is only a prefix of object names. */
static bool may_contain_credentials(const struct config_key *key, const struct nk_config *config)
{
    if (key->type != CONFIG_URL && key->type != CONFIG_PATH_OR_URL) {
        return false;
    }
    const char *value;
    memcpy(&value, (const char *)config + key->offset, sizeof value);
    if (key->type == CONFIG_PATH_OR_URL && strstr(value, "://") == NULL) {
        return false;
    }
    return strpbrk(value, "@?") != NULL ||
           (!nk_bytes_starts_with(nk_bytes_of_string(value), nk_bytes_of_string("s3://")) &&
            has_url_path(value));
}

static void print_settings(const struct nk_settings *settings, bool redact, struct nk_buf *out)
{
    nk_buf_append_string(out, "# Effective settings and their sources\n");
    const char *previous = "";
    for (size_t i = 0; i < config_key_count(); i++) {
        const struct config_key *key = config_key_at(i);
        size_t depth;
        const char *part = open_sections(out, previous, key->name, &depth);
        previous = key->name;
        size_t line_start = out->size;
        append_indent(out, depth);
        nk_buf_append_string(out, part);
        nk_buf_append_string(out, ": ");
        if (redact && may_contain_credentials(key, &settings->values)) {
            nk_buf_append_string(out, "\"<redacted>\"");
        } else {
            config_value_format(key, &settings->values, out);
        }
        pad_to(out, line_start, COMMENT_COLUMN);
        char memory[NK_CONFIG_ERROR_BYTES];
        struct nk_text origin;
        nk_text_init(&origin, memory, sizeof memory);
        config_origin_text(&settings->origins[i], &origin);
        nk_buf_append_string(out, "# ");
        nk_buf_append_string(out, memory);
        nk_buf_append_string(out, key->unused ? "; not used yet\n" : "\n");
    }
}

void nk_settings_print(const struct nk_settings *settings, struct nk_buf *out)
{
    print_settings(settings, false, out);
}

void nk_settings_print_redacted(const struct nk_settings *settings, struct nk_buf *out)
{
    print_settings(settings, true, out);
}

/* ---- --help ---- */

static void append_line(struct nk_buf *out, const char *left, const char *right)
{
    size_t line_start = out->size;
    nk_buf_append_string(out, "  ");
    nk_buf_append_string(out, left);
    pad_to(out, line_start, HELP_COLUMN);
    nk_buf_append_string(out, right);
    nk_buf_append_u8(out, '\n');
}

static void append_key(struct nk_buf *out, const struct config_key *key)
{
    size_t line_start = out->size;
    nk_buf_append_string(out, "  ");
    nk_buf_append_string(out, key->name);
    pad_to(out, line_start, HELP_COLUMN);
    nk_buf_append_string(out, key->help);
    if (key->default_text == NULL) {
        nk_buf_append_string(out, " (required");
    } else {
        nk_buf_printf(out, " (default %s",
                      key->default_text[0] == '\0' ? "empty" : key->default_text);
    }
    if (key->name_alias != NULL) {
        nk_buf_printf(out, "; alias %s", key->name_alias);
    }
    if (key->flag != NULL) {
        nk_buf_printf(out, "; flag %s", key->flag);
    }
    if (key->flag_alias != NULL) {
        nk_buf_printf(out, " or %s", key->flag_alias);
    }
    if (key->variable_alias != NULL) {
        nk_buf_printf(out, "; variable %s", key->variable_alias);
    }
    nk_buf_append_string(out, key->unused ? "; not used yet)\n" : ")\n");
    char memory[NK_CONFIG_ERROR_BYTES];
    struct nk_text expected;
    nk_text_init(&expected, memory, sizeof memory);
    config_value_expected(key, &expected);
    nk_buf_printf(out, "%*sValue: %s\n", (int)HELP_COLUMN, "", memory);
}

void nk_config_help(const char *program, struct nk_buf *out)
{
    nk_buf_printf(
        out,
        "usage: %s --node-id ID --data-dir DIR [flags]\n"
        "       %s FILE [flags]\n\n"
        "When started without arguments, the server reads ./norikv.yaml. If that file does not\n"
        "exist and no setting is given in a NORIKV_* environment variable, norikv-server starts a\n"
        "development node that listens on 127.0.0.1 and stores its data in "
        "./norikv-data.\n\nFlags:\n",
        program, program);
    append_line(out, "--config FILE", "Read settings from a YAML file");
    append_line(out, "--set KEY=VALUE", "Set the configuration key KEY to VALUE. May be repeated");
    append_line(out, "--print-config", "Print the effective settings and their sources, and exit");
    append_line(out, "--ready DIR",
                "Exit with status 0 if the process that uses data directory DIR is ready");
    append_line(out, "--salvage",
                "Recover the intact shards of a stopped node with a corrupt data_dir, and exit");
    append_line(out, "--help", "Print this help and exit");
    append_line(out, "--version", "Print the version and exit");
    append_line(
        out, "--as-child HTTP_ADDR",
        "Serve HTTP on HTTP_ADDR and exit when stdin is closed. Used internally by norikv-server");
    nk_buf_append_string(
        out, "\nFlags override environment variables, which in turn override the configuration\n"
             "file. To form the name of an environment variable, convert the key to uppercase,\n"
             "replace its dots with underscores, and add the prefix NORIKV_.\n\nKeys:\n");
    for (size_t i = 0; i < config_key_count(); i++) {
        append_key(out, config_key_at(i));
    }
    nk_buf_printf(out,
                  "\nExamples:\n"
                  "  %s --node-id n1 --data-dir /var/lib/norikv\n"
                  "  %s norikv.yaml --set log.format=text\n",
                  program, program);
}
