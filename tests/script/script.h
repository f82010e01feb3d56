#pragma once

/* A script test consists of commands, a separator and the expected trace:
 *
 *   # A partitioned replica does not disrupt the leader when it returns.
 *   cluster stores=3 seed=7
 *   campaign 1
 *   ----
 *      200 1 is pre-candidate in term 0
 *      ...
 *
 * A file contains one or more such blocks, separated by empty lines, and state carries over from
 * one block to the next. Lines that start with '#' are comments. The `breakpoint` command does
 * nothing, and exists so that a debugger can stop there. */

#include "common/base/buf.h"
#include "common/base/text.h"

/* An interpreter for one kind of script. */
struct script_language {
    /* The name of the language, which is also the directory of its scripts. */
    const char *name;

    /* Creates the state for one file. The interpreter appends complete lines of output to `out`,
     * which remains valid until `close`. */
    void *(*open)(struct nk_buf *out);

    /* Executes the command words[0]. `word_count` is at least 1. If the command is invalid, returns
     * false and describes the error in `problem`. */
    bool (*command)(void *ctx, char *const *words, size_t word_count, struct nk_text *problem);

    /* Frees the state. If an invariant was violated, returns false and describes the violation in
     * `problem`. */
    bool (*close)(void *ctx, struct nk_text *problem);
};

/* Parses a duration such as "40ms" or "5s". Returns false if it is malformed. */
bool script_parse_span(const char *word, uint64_t *out_ms);

/* Parses a word such as "nodes=3", given the prefix `name` ("nodes="). Returns false if the word
 * does not match. */
bool script_parse_option(const char *word, const char *name, uint64_t *out_number);

extern const struct script_language script_liveness;
extern const struct script_language script_raft;
extern const struct script_language script_lsm;
extern const struct script_language script_swim;
extern const struct script_language script_placement;
