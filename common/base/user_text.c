#include "common/base/user_text.h"

#include "common/base/units.h"
#include "common/base/utf8.h"

#define BYTE_ORDER_MARK "\xEF\xBB\xBF"
#define NO_BREAK_SPACE  "\xC2\xA0"

/* A byte order mark counts as white space, because concatenating files moves it to a later line. */
static const char *const white_space[] = {" ", "\t", "\r", "\n", NO_BREAK_SPACE, BYTE_ORDER_MARK};

static struct nk_bytes skip_bytes(struct nk_bytes text, size_t count)
{
    return count > 0 ? nk_bytes_of(text.data + count, text.size - count) : text;
}

bool nk_user_text_check(struct nk_bytes text, struct nk_text *reason)
{
    if (text.size == 0 || (nk_utf8_valid(text) && memchr(text.data, 0, text.size) == NULL)) {
        return true;
    }
    nk_text_add(reason, "the text is not UTF-8; save it as UTF-8, not as UTF-16 (\"Unicode\") or "
                        "in a Windows code page (\"ANSI\")");
    return false;
}

struct nk_bytes nk_user_text_skip_bom(struct nk_bytes text)
{
    struct nk_bytes mark = nk_bytes_of_string(BYTE_ORDER_MARK);
    return skip_bytes(text, nk_bytes_starts_with(text, mark) ? mark.size : 0);
}

/* Returns the size of the white space character at one end of `text`, or 0 if there is none. */
static size_t white_space_size(struct nk_bytes text, bool at_end)
{
    for (size_t i = 0; i < NK_COUNT_OF(white_space); i++) {
        struct nk_bytes space = nk_bytes_of_string(white_space[i]);
        if (text.size >= space.size &&
            nk_bytes_starts_with(skip_bytes(text, at_end ? text.size - space.size : 0), space)) {
            return space.size;
        }
    }
    return 0;
}

struct nk_bytes nk_user_text_trim(struct nk_bytes text)
{
    size_t size;
    while ((size = white_space_size(text, false)) > 0) {
        text = skip_bytes(text, size);
    }
    while ((size = white_space_size(text, true)) > 0) {
        text.size -= size;
    }
    return text;
}

bool nk_user_text_next_line(struct nk_bytes *rest, struct nk_bytes *out_line)
{
    if (rest->size == 0) {
        return false;
    }
    size_t size = 0;
    while (size < rest->size && rest->data[size] != '\n' && rest->data[size] != '\r') {
        size++;
    }
    *out_line = nk_user_text_trim(nk_bytes_of(rest->data, size));
    *rest = skip_bytes(*rest, size);
    bool is_crlf = nk_bytes_starts_with(*rest, nk_bytes_of_string("\r\n"));
    *rest = skip_bytes(*rest, is_crlf ? 2 : nk_min_size(rest->size, 1));
    return true;
}
