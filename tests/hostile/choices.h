#pragma once

/* Makes and records the choices that define a part of a plan.
 *
 * A choice has a name and a list of values, such as "0 1 500", whose first value is the default.
 * The text of a part has a word NAME=VALUE for each choice that does not have its default. The same
 * code therefore replays a text, varies it, or invents a part from an empty text. */

#include "common/base/buf.h"
#include "common/base/prng.h"

struct choices {
    /* The text that supplies the values. */
    struct nk_bytes source;

    /* The probability that a choice ignores `source` and takes a random value. */
    uint32_t random_per_million;
    struct nk_prng *prng;

    /* Receives a space and a word for each choice that does not have its default. */
    struct nk_buf *text;
};

/* Removes the first item from a list, and returns it. */
struct nk_bytes take_item(struct nk_bytes *list, char separator);

/* Returns whether `bytes` equals `text`. */
bool is_word(struct nk_bytes bytes, const char *text);

/* Returns the number with which a word starts, or 0. */
uint64_t number_of_word(struct nk_bytes word);

/* Returns one of the words in `values`. A value in `source` that is not among them is ignored. */
struct nk_bytes choose_word(struct choices *choices, const char *name, const char *values);
uint64_t choose_number(struct choices *choices, const char *name, const char *values);

/* Like choose_word, but a part that is being invented does not prefer the default. */
struct nk_bytes choose_evenly(struct choices *choices, const char *name, const char *values);
