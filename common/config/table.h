#pragma once

/* The table of configuration keys. Parsing, error messages, environment variable names,
 * --print-config and --help are all derived from it. */

#include "common/config/config.h"

enum config_type {
    /* A string of `min` to `max` characters from [A-Za-z0-9._-]. */
    CONFIG_NODE_ID,
    /* Strings of `min` to `max` bytes without control characters. These types differ only in how
     * the help and error messages describe them. */
    CONFIG_PATH,
    CONFIG_URL,
    CONFIG_PATH_OR_URL,
    CONFIG_ARN,
    /* A host:port address whose port is between `min` and `max`. */
    CONFIG_ADDRESS,
    /* A host name or IP address, without brackets or a port. */
    CONFIG_HOST,
    /* Integers between `min` and `max`. A size may have a binary suffix such as KiB. */
    CONFIG_NUMBER,
    CONFIG_MS,
    CONFIG_BYTES,
    CONFIG_BOOL,
    /* One of `choices`, stored as its index. */
    CONFIG_CHOICE,
    CONFIG_ADDRESS_LIST,
};

struct config_key {
    const char *name;
    enum config_type type;

    /* The offset and size of the field in struct nk_config. */
    size_t offset;
    size_t size;

    /* The default as text, or NULL if the key is required. If it is "", an empty value is valid. */
    const char *default_text;
    uint64_t min;
    uint64_t max;

    /* The NULL-terminated values of a CONFIG_CHOICE key. */
    const char *const *choices;

    /* The key's dedicated flag and its alias. Either may be NULL. */
    const char *flag;
    const char *flag_alias;

    /* An additional name in the file and in --set, or NULL. It must be in the key's section. */
    const char *name_alias;

    /* An additional environment variable name, or NULL. */
    const char *variable_alias;

    /* Whether the key is accepted and validated but has no effect in this version. */
    bool unused;
    const char *help;
};

size_t config_key_count(void);
const struct config_key *config_key_at(size_t i);

/* Returns the index of the key with this name or alias, or config_key_count() if there is none. */
size_t config_key_find(struct nk_bytes name);

/* Returns the key that is most similar to an unknown name, or NULL if no key is close. */
const struct config_key *config_key_nearest(struct nk_bytes name);

/* Returns whether `name` is a section, such as "raft". */
bool config_key_is_section(struct nk_bytes name);

#define CONFIG_KEYS_MAX       ((size_t)96)
#define CONFIG_NAME_BYTES_MAX ((size_t)64)
#define CONFIG_VARIABLE_BYTES (sizeof "NORIKV_" + CONFIG_NAME_BYTES_MAX)

/* Builds a key's environment variable name, such as NORIKV_RAFT_LEASE_MS for raft.lease_ms. */
void config_key_variable(const struct config_key *key, char out_name[static CONFIG_VARIABLE_BYTES]);
