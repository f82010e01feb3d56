/* Formats error messages. User input is escaped and truncated so that a message fits on one
 * line. */

#include "settings.h"
#include "value.h"

#define QUOTED_BYTES_MAX ((size_t)80)

void config_origin_text(const struct config_origin *origin, struct nk_text *out)
{
    static const char *const prefixes[] = {
        [CONFIG_FROM_DEFAULT] = "default",          [CONFIG_FROM_FILE] = "",
        [CONFIG_FROM_ENVIRONMENT] = "environment ", [CONFIG_FROM_FLAG] = "flag ",
        [CONFIG_FROM_SERVER] = "norikv-server",
    };
    nk_text_add(out, prefixes[origin->source]);
    if (origin->source == CONFIG_FROM_DEFAULT) {
        if (origin->name != NULL) {
            nk_text_printf(out, ", %s", origin->name);
        }
        return;
    }
    struct nk_bytes name = nk_bytes_of_string(origin->name);

    /* Show the end of a long path, because it is more informative than the start. */
    if (name.size > QUOTED_BYTES_MAX) {
        nk_text_add(out, "...");
        name = nk_bytes_of(name.data + name.size - QUOTED_BYTES_MAX, QUOTED_BYTES_MAX);
    }
    nk_text_add_escaped(out, name);
    if (origin->source == CONFIG_FROM_FILE) {
        nk_text_printf(out, ":%" PRIu64, origin->line);
    }
}

void config_quote(struct nk_text *out, struct nk_bytes value)
{
    bool truncated = value.size > QUOTED_BYTES_MAX;
    nk_text_add(out, "\"");
    nk_text_add_escaped(out, nk_bytes_of(value.data, truncated ? QUOTED_BYTES_MAX : value.size));
    nk_text_add(out, truncated ? "...\"" : "\"");
}

/* Starts a message with the location of the error. */
static struct nk_text start_error_line(struct nk_config_error *error,
                                       const struct config_origin *origin)
{
    struct nk_text line;
    nk_text_init(&line, error->text, sizeof error->text);
    config_origin_text(origin, &line);
    nk_text_add(&line, ": ");
    return line;
}

enum nk_err config_invalid_value(struct nk_config_error *error, const struct config_origin *origin,
                                 const struct config_key *key, struct nk_bytes value)
{
    struct nk_text line = start_error_line(error, origin);
    nk_text_printf(&line, "%s: ", key->name);
    config_quote(&line, value);
    nk_text_add(&line, " is invalid; it must be ");
    config_value_expected(key, &line);
    return NK_INVALID;
}

enum nk_err config_mistaken_path(struct nk_config_error *error, const struct config_origin *origin,
                                 const struct config_key *key, struct nk_bytes path,
                                 const char *mistake)
{
    struct nk_text line = start_error_line(error, origin);
    nk_text_printf(&line, "%s: ", key->name);
    config_quote(&line, path);
    nk_text_printf(&line, " %s", mistake);
    return NK_INVALID;
}

enum nk_err config_duplicate_key(struct nk_config_error *error, const struct config_origin *origin,
                                 const char *name, const struct config_origin *other)
{
    struct nk_text line = start_error_line(error, origin);
    nk_text_printf(&line, "%s is set twice; it is also set at ", name);
    config_origin_text(other, &line);
    return NK_INVALID;
}

enum nk_err config_error_at(struct nk_config_error *error, const struct config_origin *origin,
                            struct nk_bytes value, const char *what)
{
    struct nk_text line = start_error_line(error, origin);
    if (value.size > 0) {
        config_quote(&line, value);
        nk_text_add(&line, " ");
    }
    nk_text_add(&line, what);
    return NK_INVALID;
}

enum nk_err config_unknown_key(struct nk_config_error *error, const struct config_origin *origin,
                               struct nk_bytes name, const struct nk_bytes *value)
{
    struct nk_text line = start_error_line(error, origin);
    config_quote(&line, name);
    if (value != NULL) {
        nk_text_add(&line, " (value ");
        config_quote(&line, *value);
        nk_text_add(&line, ")");
    }
    const struct config_key *nearest = config_key_nearest(name);
    if (nearest == NULL) {
        nk_text_add(&line, " is not a known key; see --help");
    } else {
        nk_text_printf(&line, " is not a known key; did you mean %s?", nearest->name);
    }
    return NK_INVALID;
}
