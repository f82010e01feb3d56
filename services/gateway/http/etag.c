#include "services/gateway/http/etag.h"

#include "common/base/text.h"

void http_etag_write(const struct http_version *version, char out_text[HTTP_ETAG_BYTES])
{
    struct nk_text text;
    nk_text_init(&text, out_text, HTTP_ETAG_BYTES);
    nk_text_printf(&text, "\"%" PRIu64 ".%" PRIu64 "\"", version->term, version->index);
}

/* Accepts only the canonical encoding, because tags are compared as strings. For example, "01.2"
 * does not match "1.2". */
bool http_etag_read(struct nk_bytes text, struct http_version *out_version)
{
    if (text.size < 2) {
        return false;
    }
    struct nk_bytes inner = nk_bytes_of(text.data + 1, text.size - 2);
    const uint8_t *dot = inner.size > 0 ? memchr(inner.data, '.', inner.size) : NULL;
    if (dot == NULL) {
        return false;
    }
    size_t term_size = (size_t)(dot - inner.data);
    struct http_version version;
    if (!nk_text_parse_u64(nk_bytes_of(inner.data, term_size), &version.term) ||
        !nk_text_parse_u64(nk_bytes_of(dot + 1, inner.size - term_size - 1), &version.index)) {
        return false;
    }
    char canonical[HTTP_ETAG_BYTES];
    http_etag_write(&version, canonical);
    if (!nk_bytes_equal(text, nk_bytes_of_string(canonical))) {
        return false;
    }
    *out_version = version;
    return true;
}

/* Removes all leading bytes that occur in `characters`. */
static struct nk_bytes skip_characters(struct nk_bytes text, const char *characters)
{
    while (text.size > 0 && text.data[0] != '\0' && strchr(characters, text.data[0]) != NULL) {
        text = nk_bytes_of(text.data + 1, text.size - 1);
    }
    return text;
}

/* Removes the next entity tag from *list and returns it without its weakness prefix. Returns false
 * at the end of the list or at a malformed element. A tag may contain commas. */
static bool next_entity_tag(struct nk_bytes *list, struct nk_bytes *out_tag)
{
    struct nk_bytes rest = skip_characters(*list, ", \t");
    if (nk_bytes_starts_with(rest, nk_bytes_of_string("W/"))) {
        rest = nk_bytes_of(rest.data + 2, rest.size - 2);
    }
    const uint8_t *end =
        rest.size > 1 && rest.data[0] == '"' ? memchr(rest.data + 1, '"', rest.size - 1) : NULL;
    if (end == NULL) {
        return false;
    }
    *out_tag = nk_bytes_of(rest.data, (size_t)(end + 1 - rest.data));
    *list = skip_characters(nk_bytes_of(end + 1, rest.size - out_tag->size), " \t");
    return list->size == 0 || list->data[0] == ',';
}

bool http_etag_list_matches(struct nk_bytes list, const struct http_version *version)
{
    if (list.size > 0 && list.data[0] == '*') {
        return skip_characters(nk_bytes_of(list.data + 1, list.size - 1), " \t").size == 0;
    }
    char current[HTTP_ETAG_BYTES];
    http_etag_write(version, current);
    struct nk_bytes tag;
    while (next_entity_tag(&list, &tag)) {
        if (nk_bytes_equal(tag, nk_bytes_of_string(current))) {
            return true;
        }
    }
    return false;
}
