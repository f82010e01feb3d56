#pragma once

/* Helpers that load settings from strings and record the result. */

#include "common/config/config.h"

#define LOADING_CPU_COUNT 64

struct loading {
    /* The inputs. Each may be NULL, and the arrays are NULL-terminated. */
    const char *yaml;
    const char *const *environment;
    const char *const *flags;
    const char *role;
    uint64_t memory_bytes;
    bool has_cgroup_limit;

    enum nk_err err;

    /* Set on success. */
    struct nk_settings *settings;
    const struct nk_config *config;

    /* Set on failure. */
    struct nk_config_error error;
};

/* Loads the inputs, naming the file "n.yaml". Call loading_end to free the result. */
void loading_run(struct loading *loading);
void loading_end(struct loading *loading);

/* Loads the required keys followed by `yaml`, and asserts success. */
void loading_yaml(struct loading *loading, const char *yaml);

/* Expects `yaml` to be rejected with the error `line`. The required keys occupy lines 1 and 2. */
void expect_rejected(const char *yaml, const char *line);

/* Expects the flags to be rejected with the error `line`. */
void expect_flags_rejected(const char *const *flags, const char *line);

/* Expects the environment variable to be rejected with the error `line`. */
void expect_variable_rejected(const char *variable, const char *line);
