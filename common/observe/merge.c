/* Merges the metrics pages of several processes. A page is a sequence of families, each with a
 * header and samples:
 *
 *   # HELP raft_term Current term.
 *   # TYPE raft_term gauge
 *   raft_term{shard_id="0"} 1
 *   raft_term{shard_id="7"} 3
 *
 * Pages cannot simply be concatenated, because both formats require all samples of a family to
 * appear in one block under a single header. */

#include "common/observe/observe.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

struct family_text {
    struct nk_bytes name;

    /* The HELP and TYPE lines. */
    struct nk_bytes head;

    /* The rest of the TYPE line, such as "gauge\n". */
    struct nk_bytes type;
    struct nk_bytes samples;
    bool printed;
};

struct family_texts {
    struct family_text *items;
    size_t count;
    size_t capacity;
};

static const char eof_line[] = "# EOF\n";

static struct nk_bytes families_of(struct nk_bytes page, enum nk_metrics_format format,
                                   bool *out_complete);
static bool read_family(struct nk_bytes *page, struct family_text *out_family);
static bool read_head_line(struct nk_bytes *page, const char *keyword, struct nk_bytes *out_name,
                           struct nk_bytes *out_rest);
static void read_samples(struct nk_bytes *page, struct family_text *family);
static struct nk_bytes first_line(struct nk_bytes page);
static struct nk_bytes skip_bytes(struct nk_bytes bytes, size_t size);

bool nk_metrics_page_valid(struct nk_bytes page, enum nk_metrics_format format)
{
    bool complete;
    struct nk_bytes rest = families_of(page, format, &complete);
    struct family_text family;
    while (complete && rest.size > 0) {
        complete = read_family(&rest, &family);
    }
    return complete;
}

void nk_metrics_merge(const struct nk_bytes *pages, size_t page_count,
                      enum nk_metrics_format format, struct nk_buf *out)
{
    struct family_texts all = {0};
    for (size_t i = 0; i < page_count; i++) {
        bool complete;
        struct nk_bytes rest = families_of(pages[i], format, &complete);
        NK_ASSERT(complete);
        while (rest.size > 0) {
            all.items = nk_grow(all.items, all.count, &all.capacity, sizeof *all.items);
            complete = read_family(&rest, &all.items[all.count++]);
            NK_ASSERT(complete);
        }
    }
    /* A quadratic search is fast enough because a node has only about a hundred families. */
    for (size_t i = 0; i < all.count; i++) {
        struct family_text *first = &all.items[i];
        if (first->printed) {
            continue;
        }
        nk_buf_append(out, first->head);
        for (size_t j = i; j < all.count; j++) {
            struct family_text *family = &all.items[j];
            if (nk_bytes_equal(family->name, first->name)) {
                family->printed = true;
                nk_buf_append(out, nk_bytes_equal(family->type, first->type)
                                       ? family->samples
                                       : nk_bytes_of(NULL, 0));
            }
        }
    }
    if (format == NK_METRICS_OPENMETRICS) {
        nk_buf_append_string(out, eof_line);
    }
    nk_free(all.items);
}

/* Returns the page without the OpenMetrics EOF marker. Sets *out_complete to whether the page ends
 * with a newline and, for OpenMetrics, with the marker. */
static struct nk_bytes families_of(struct nk_bytes page, enum nk_metrics_format format,
                                   bool *out_complete)
{
    *out_complete = page.size == 0 || page.data[page.size - 1] == '\n';
    if (format == NK_METRICS_OPENMETRICS) {
        struct nk_bytes eof = nk_bytes_of_string(eof_line);
        *out_complete =
            page.size >= eof.size && nk_bytes_equal(skip_bytes(page, page.size - eof.size), eof);
        page.size -= *out_complete ? eof.size : 0;
        *out_complete = *out_complete && (page.size == 0 || page.data[page.size - 1] == '\n');
    }
    return page;
}

/* Consumes one family from `page`, which must be nonempty and end with a newline. */
static bool read_family(struct nk_bytes *page, struct family_text *out_family)
{
    *out_family = (struct family_text){.head = *page};
    struct nk_bytes help;
    struct nk_bytes type_name;
    if (!read_head_line(page, "# HELP ", &out_family->name, &help) ||
        !read_head_line(page, "# TYPE ", &type_name, &out_family->type) ||
        !nk_bytes_equal(out_family->name, type_name)) {
        return false;
    }
    out_family->head.size -= page->size;
    read_samples(page, out_family);
    return page->size == 0 || page->data[0] == '#';
}

/* Consumes a line of the form "<keyword><name> <rest>\n". `out_rest` includes the newline. */
static bool read_head_line(struct nk_bytes *page, const char *keyword, struct nk_bytes *out_name,
                           struct nk_bytes *out_rest)
{
    struct nk_bytes line = first_line(*page);
    if (!nk_bytes_starts_with(line, nk_bytes_of_string(keyword))) {
        return false;
    }
    *page = skip_bytes(*page, line.size);
    line = skip_bytes(line, strlen(keyword));
    const uint8_t *space = memchr(line.data, ' ', line.size);
    if (space == NULL || space == line.data) {
        return false;
    }
    *out_name = nk_bytes_of(line.data, (size_t)(space - line.data));
    *out_rest = skip_bytes(line, out_name->size + 1);
    return true;
}

/* Consumes the lines that start with the family's name, such as "name{...}" and "name_sum". */
static void read_samples(struct nk_bytes *page, struct family_text *family)
{
    family->samples = *page;
    while (page->size > 0 && nk_bytes_starts_with(*page, family->name)) {
        *page = skip_bytes(*page, first_line(*page).size);
    }
    family->samples.size -= page->size;
}

/* Returns the first line of `page`, including its newline. */
static struct nk_bytes first_line(struct nk_bytes page)
{
    const uint8_t *end = page.size > 0 ? memchr(page.data, '\n', page.size) : NULL;
    return end != NULL ? nk_bytes_of(page.data, (size_t)(end - page.data) + 1) : page;
}

static struct nk_bytes skip_bytes(struct nk_bytes bytes, size_t size)
{
    NK_ASSERT(size <= bytes.size);
    return nk_bytes_of(bytes.data + size, bytes.size - size);
}
