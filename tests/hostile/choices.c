#include "tests/hostile/choices.h"

#include <ctype.h>

#include "common/base/units.h"

struct nk_bytes take_item(struct nk_bytes *list, char separator)
{
    size_t size = 0;
    while (size < list->size && list->data[size] != (uint8_t)separator) {
        size++;
    }
    struct nk_bytes item = nk_bytes_of(list->data, size);
    *list = size < list->size ? nk_bytes_of(list->data + size + 1, list->size - size - 1)
                              : (struct nk_bytes){};
    return item;
}

bool is_word(struct nk_bytes bytes, const char *text)
{
    return nk_bytes_equal(bytes, nk_bytes_of_string(text));
}

uint64_t number_of_word(struct nk_bytes word)
{
    uint64_t number = 0;
    for (size_t i = 0; i < word.size && isdigit(word.data[i]); i++) {
        number = number * 10 + (uint64_t)(word.data[i] - '0');
    }
    return number;
}

static struct nk_bytes find_value(struct nk_bytes text, const char *name)
{
    while (text.size > 0) {
        struct nk_bytes word = take_item(&text, ' ');
        if (is_word(take_item(&word, '='), name)) {
            return word;
        }
    }
    return (struct nk_bytes){};
}

static struct nk_bytes word_at(const char *values, size_t position)
{
    struct nk_bytes rest = nk_bytes_of_string(values);
    for (; position > 0; position--) {
        (void)take_item(&rest, ' ');
    }
    return take_item(&rest, ' ');
}

static struct nk_bytes choose(struct choices *choices, const char *name, const char *values,
                              bool is_random)
{
    struct nk_bytes given = find_value(choices->source, name);
    size_t position = 0;
    size_t count = 0;
    for (struct nk_bytes rest = nk_bytes_of_string(values); rest.size > 0; count++) {
        position = nk_bytes_equal(take_item(&rest, ' '), given) ? count : position;
    }
    if (is_random || nk_prng_chance(choices->prng, choices->random_per_million)) {
        position = nk_prng_below(choices->prng, count);
    }
    if (position > 0) {
        nk_buf_printf(choices->text, " %s=", name);
        nk_buf_append(choices->text, word_at(values, position));
    }
    return word_at(values, position);
}

struct nk_bytes choose_word(struct choices *choices, const char *name, const char *values)
{
    return choose(choices, name, values, false);
}

uint64_t choose_number(struct choices *choices, const char *name, const char *values)
{
    return number_of_word(choose_word(choices, name, values));
}

struct nk_bytes choose_evenly(struct choices *choices, const char *name, const char *values)
{
    return choose(choices, name, values,
                  choices->source.size == 0 && choices->random_per_million > 0);
}
