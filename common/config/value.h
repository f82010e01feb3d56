#pragma once

/* Converts individual values between text and the fields of struct nk_config. */

#include "common/base/arena.h"
#include "common/base/text.h"
#include "common/config/config.h"

#include "table.h"

/* Parses `text` into the field of `key`, copying strings into `arena`. Returns false, and changes
 * nothing, if the text is invalid. */
bool config_value_parse(const struct config_key *key, struct nk_bytes text, struct nk_arena *arena,
                        struct nk_config *config);

/* Sets a field to its default without allocating. A required key is set to "". */
void config_value_default(const struct config_key *key, struct nk_config *config);

bool config_type_is_list(enum config_type type);

/* Returns whether `item` is a valid element of the list `key`. */
bool config_item_valid(const struct config_key *key, struct nk_bytes item);

/* Copies `items` into the list `key`. There must be at most NK_CONFIG_LIST_MAX, and all must be
 * valid. */
void config_list_set(const struct config_key *key, const struct nk_bytes *items, size_t count,
                     struct nk_arena *arena, struct nk_config *config);

/* Splits a comma-separated list and trims the items. Returns false if there are more than
 * NK_CONFIG_LIST_MAX. */
bool config_list_split(struct nk_bytes text, struct nk_bytes out_items[static NK_CONFIG_LIST_MAX],
                       size_t *out_count);

/* Returns a NUL-terminated copy of `text`, allocated in `arena`. */
const char *config_copy_text(struct nk_arena *arena, struct nk_bytes text);

/* Appends a description of the valid values of `key`, for use in error messages. */
void config_value_expected(const struct config_key *key, struct nk_text *out);

/* Appends the value as YAML. */
void config_value_format(const struct config_key *key, const struct nk_config *config,
                         struct nk_buf *out);
