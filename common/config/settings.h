#pragma once

/* The library's internal state and error formatting. */

#include "common/base/arena.h"
#include "common/base/text.h"
#include "common/config/config.h"

#include "table.h"

enum config_source {
    CONFIG_FROM_DEFAULT,
    CONFIG_FROM_FILE,
    CONFIG_FROM_ENVIRONMENT,
    CONFIG_FROM_FLAG,
    /* An override that norikv-server passes to a child process. */
    CONFIG_FROM_SERVER,
};

struct config_origin {
    enum config_source source;

    /* The name of the file, variable or flag. For a default, it explains how the value was derived,
     * or is NULL. */
    const char *name;

    /* The 1-based line number within a file. */
    uint64_t line;
};

struct nk_settings {
    struct nk_config values;

    /* Indexed like the table of keys. */
    struct config_origin origins[CONFIG_KEYS_MAX];
    /* The error message for each key whose value is invalid, or NULL. A later source that sets the
     * key clears the message, so only effective values are reported. */
    const char *rejections[CONFIG_KEYS_MAX];

    /* Owns all strings that the other fields refer to. */
    struct nk_arena arena;
};

/* ---- set.c ---- */

/* Sets a key and records its origin. An invalid value is not reported until config_check. Setting a
 * key twice in one source is an error, even if the values are equal. */
enum nk_err config_set(struct nk_settings *settings, size_t key, const struct config_origin *origin,
                       struct nk_bytes text, struct nk_config_error *error);

/* Like config_set, but for the items of a list. */
enum nk_err config_set_list(struct nk_settings *settings, size_t key,
                            const struct config_origin *origin, const struct nk_bytes *items,
                            size_t item_count, struct nk_config_error *error);

/* Like config_set, but records that the value is invalid. `rejection` is the error message. */
enum nk_err config_set_invalid(struct nk_settings *settings, size_t key,
                               const struct config_origin *origin,
                               const struct nk_config_error *rejection,
                               struct nk_config_error *error);

/* ---- parse.c, flags.c and check.c, in the order in which they run ---- */

enum nk_err config_read_file(struct nk_settings *settings, const struct nk_config_input *input,
                             struct nk_config_error *error);
enum nk_err config_read_environment(struct nk_settings *settings,
                                    const struct nk_config_input *input,
                                    struct nk_config_error *error);
enum nk_err config_read_flags(struct nk_settings *settings, const struct nk_config_input *input,
                              struct nk_config_error *error);

/* Reports invalid values, missing required keys and conflicts between keys. */
enum nk_err config_check(const struct nk_settings *settings, struct nk_config_error *error);

/* ---- listen.c ---- */

/* Moves the listen addresses that are not configured to loopback, unless the process requires
 * authentication. `role` is that of struct nk_config_input. */
void config_default_listen_addresses(struct nk_settings *settings, const char *role);

/* ---- memory.c ---- */

/* Sets the fields of config->memory that are not keys to their upper bounds. */
void config_memory_defaults(struct nk_config *config);

/* Reduces the defaults of valid settings until they fit into the memory limit. Returns NK_INVALID
 * if even their minimums do not fit. */
enum nk_err config_apply_memory_limit(struct nk_settings *settings,
                                      const struct nk_config_input *input,
                                      struct nk_config_error *error);

/* ---- error.c ----
 *
 * The functions that take an `error` argument fill it in and return NK_INVALID. */

/* Appends an origin, such as "norikv.yaml:12", "environment NORIKV_X", "flag --x" or "default". */
void config_origin_text(const struct config_origin *origin, struct nk_text *out);

/* Appends a quoted, escaped and possibly truncated value. */
void config_quote(struct nk_text *out, struct nk_bytes value);

/* Reports an invalid value and describes the valid ones. */
enum nk_err config_invalid_value(struct nk_config_error *error, const struct config_origin *origin,
                                 const struct config_key *key, struct nk_bytes value);

/* Reports a rejected path. `mistake` is the explanation that follows the quoted path. */
enum nk_err config_mistaken_path(struct nk_config_error *error, const struct config_origin *origin,
                                 const struct config_key *key, struct nk_bytes path,
                                 const char *mistake);

/* Reports that `name` is set at both `origin` and `other`. */
enum nk_err config_duplicate_key(struct nk_config_error *error, const struct config_origin *origin,
                                 const char *name, const struct config_origin *other);

/* Reports the message `what`, preceded by the quoted `value` unless it is empty. */
enum nk_err config_error_at(struct nk_config_error *error, const struct config_origin *origin,
                            struct nk_bytes value, const char *what);

/* Reports an unknown key and suggests the closest match. `value` may be NULL. */
enum nk_err config_unknown_key(struct nk_config_error *error, const struct config_origin *origin,
                               struct nk_bytes name, const struct nk_bytes *value);
