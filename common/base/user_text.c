#include "common/base/user_text.h"

#include "common/base/units.h"
#include "common/base/utf8.h"

#define BYTE_ORDER_MARK "\xEF\xBB\xBF"

/* A byte order mark counts as white space, because concatenating files moves it to a later line. */
static const char *const white_space[] = {
    " ", "\t", "\r", "\n", NK_NO_BREAK_SPACE, BYTE_ORDER_MARK};

/* The names in parentheses are those of Notepad and Windows PowerShell. */
static const char encoding_advice[] =
    "the text is not UTF-8; save it as UTF-8, not as UTF-16 (Unicode) or a code page (ANSI)";

static struct nk_bytes skip_bytes(struct nk_bytes text, size_t count)
{
    return count > 0 ? nk_bytes_of(text.data + count, text.size - count) : text;
}

static bool is_utf8_text(struct nk_bytes text)
{
    return text.size == 0 || (nk_utf8_valid(text) && memchr(text.data, 0, text.size) == NULL);
}

bool nk_user_text_check(struct nk_bytes text, struct nk_text *reason)
{
    bool is_valid = is_utf8_text(text);
    if (!is_valid) {
        nk_text_add(reason, encoding_advice);
    }
    return is_valid;
}

void nk_user_text_explain(struct nk_bytes text, struct nk_text *reason)
{
    if (!is_utf8_text(text)) {
        nk_text_printf(reason, "; %s", encoding_advice);
    }
}

struct nk_bytes nk_user_text_skip_bom(struct nk_bytes text)
{
    struct nk_bytes mark = nk_bytes_of(BYTE_ORDER_MARK, NK_BYTE_ORDER_MARK_BYTES);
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
    for (size_t size; (size = white_space_size(text, false)) > 0;) {
        text = skip_bytes(text, size);
    }
    for (size_t size; (size = white_space_size(text, true)) > 0;) {
        text.size -= size;
    }
    return text;
}

/* Removes the first line from *rest, and returns the line without its line ending. */
static struct nk_bytes take_line(struct nk_bytes *rest)
{
    struct nk_bytes line = nk_bytes_of(rest->data, 0);
    while (line.size < rest->size && line.data[line.size] != '\n' && line.data[line.size] != '\r') {
        line.size++;
    }
    *rest = skip_bytes(*rest, line.size);
    bool is_crlf = nk_bytes_starts_with(*rest, nk_bytes_of_string("\r\n"));
    *rest = skip_bytes(*rest, is_crlf ? 2 : nk_min_size(rest->size, 1));
    return line;
}

bool nk_user_text_next_line(struct nk_bytes *rest, struct nk_bytes *out_line)
{
    if (rest->size == 0) {
        return false;
    }
    *out_line = nk_user_text_trim(take_line(rest));
    return true;
}

void nk_user_text_normalize(struct nk_buf *text)
{
    if (!is_utf8_text(nk_buf_bytes(text))) {
        return;
    }
    struct nk_buf lines = {0};
    for (struct nk_bytes rest = nk_buf_bytes(text); rest.size > 0;) {
        struct nk_bytes line = take_line(&rest);
        if (nk_user_text_trim(line).size > 0) {
            nk_buf_append(&lines, nk_user_text_skip_bom(line));
        }
        bool has_ending = rest.data != line.data + line.size;
        if (has_ending) {
            nk_buf_append_u8(&lines, '\n');
        }
    }
    nk_buf_deinit(text);
    *text = lines;
}
