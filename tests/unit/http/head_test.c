#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/http/head.h"

TestSuite(http_head, .timeout = 5);

#define TEXT(text) nk_bytes_of((text), sizeof(text) - 1)

/* Returns a request with the given headers, each of which has the form "name:value\r\n". */
static struct head head_with(const char *version, struct nk_bytes lines)
{
    struct head head = {.method = "GET", .target = TEXT("/"), .version = version};
    const uint8_t *end = lines.data + lines.size;
    for (const uint8_t *name = lines.data; name < end;) {
        const uint8_t *colon = memchr(name, ':', (size_t)(end - name));
        const uint8_t *line_end = memmem(name, (size_t)(end - name), "\r\n", 2);
        cr_assert(colon != NULL && line_end != NULL && colon < line_end);
        const uint8_t *value = colon + 1 + strspn((const char *)colon + 1, " \t");
        head_add_field(&head, nk_bytes_of(name, (size_t)(colon - name)),
                       nk_bytes_of(value, (size_t)(line_end - value)));
        name = line_end + 2;
    }
    return head;
}

/* Returns the status with which a request is rejected, or 0 if it is accepted. */
static unsigned rejection_status(const struct head *head)
{
    const struct head_rejection *rejection = head_check(head);
    return rejection != NULL ? rejection->status : 0;
}

struct lines_case {
    struct nk_bytes lines;
    unsigned status;
};

#define CASE(text, wanted) {{(const uint8_t *)(text), sizeof(text) - 1}, wanted}

static void check(const char *version, const struct lines_case *cases, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        const struct head head = head_with(version, cases[i].lines);
        cr_expect_eq(rejection_status(&head), cases[i].status, "%s, case %zu", version, i);
    }
}

Test(http_head, accepts_valid_headers)
{
    static const struct lines_case cases[] = {
        CASE("Host: x\r\n", 0),
        CASE("host:x\r\nAccept: */*\r\nX-Empty:\r\nX-Blank: \r\n", 0),
        CASE("Host: [::1]:8080\r\nUser-Agent: a (b; c) d/1.0\t\r\n", 0),
        CASE("Host: x\r\nContent-Length: 12\r\n", 0),
        CASE("Host: x\r\nTransfer-Encoding: chunked\r\n", 0),
        CASE("Host: x\r\ntransfer-encoding:\t Chunked\r\n", 0),
        CASE("Host: x\r\nX-!#$%&'*+-.^_`|~1: \xe4\xff\r\n", 0),
    };
    check("HTTP/1.1", cases, NK_COUNT_OF(cases));
}

Test(http_head, rejects_malformed_header_lines)
{
    static const struct lines_case cases[] = {
        CASE("Host : x\r\n", 400),
        CASE("Host: x\r\nX Y: z\r\n", 400),
        CASE("Host: x\r\n: y\r\n", 400),
        CASE(" Host: x\r\n", 400),
        CASE("Host: x\r\nX: y\r\n\tfolded: z\r\n", 400),
        CASE("Host: x\r\nX: a\0b\r\n", 400),
        CASE("Host: x\r\nX: a\0\0b\r\n", 400),
        CASE("Host: x\r\nX: a\0\0b\0\0\0\r\n", 400),
        CASE("Host: x\r\nX\0Y: a\r\n", 400),
        CASE("Host: x\r\nX: a\rb\r\n", 400),
        CASE("Host: x\r\nX: a\x01\r\n", 400),
        CASE("Host: x\r\nX: a\x7f\r\n", 400),
        CASE("Host: x\r\nX\xe4: a\r\n", 400),
    };
    check("HTTP/1.1", cases, NK_COUNT_OF(cases));
}

Test(http_head, rejects_ambiguous_length_or_host)
{
    static const struct lines_case cases[] = {
        CASE("", 400),
        CASE("Host: x y\r\n", 400),
        CASE("Host: user@x\r\n", 400),
        CASE("Host: x/y\r\n", 400),
        CASE("Host: x\r\nContent-Length:\r\n", 400),
        CASE("Host: x\r\nContent-Length: +1\r\n", 400),
        CASE("Host: x\r\nContent-Length: 0x1\r\n", 400),
        CASE("Host: x\r\nContent-Length: 1, 1\r\n", 400),
        CASE("Host: x\r\nContent-Length: 18446744073709551616\r\n", 400),
        CASE("Host: x\r\nTransfer-Encoding: chunked \r\n", 400),
        CASE("Accept: x\r\n", 400),
        CASE("Host: x\r\nHost: x\r\n", 400),
        CASE("Host: x\r\nContent-Length: 1\r\nContent-Length: 1\r\n", 400),
        CASE("Host: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n", 400),
        CASE("Host: x\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", 400),
        CASE("Host: x\r\nTransfer-Encoding: gzip, chunked\r\n", 400),
        CASE("Host: x\r\nTransfer-Encoding: xchunked\r\n", 400),
        CASE("Host: x\r\nTransfer-Encoding:\r\n", 400),
    };
    check("HTTP/1.1", cases, NK_COUNT_OF(cases));
    static const struct lines_case old[] = {
        CASE("", 0),
        CASE("Host: x\r\n", 0),
        CASE("Host: x\r\nHost: y\r\n", 400),
        CASE("Content-Length: 3\r\n", 0),
        CASE("Transfer-Encoding: chunked\r\n", 400),
    };
    check("HTTP/1.0", old, NK_COUNT_OF(old));
}

Test(http_head, rejects_invalid_targets)
{
    static const struct lines_case cases[] = {
        CASE("/", 0),       CASE("*", 0),        CASE("/\xe4\xb8\x96?#", 0),
        CASE("", 400),      CASE("/a b", 400),   CASE("/a\tb", 400),
        CASE("/a\0b", 400), CASE("/a\x7f", 400), CASE("/a\x1f", 400),
    };
    struct head head = head_with("HTTP/1.1", TEXT("Host: x\r\n"));
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        head.target = cases[i].lines;
        cr_expect_eq(rejection_status(&head), cases[i].status, "case %zu", i);
    }
}

Test(http_head, rejects_invalid_methods)
{
    static const char *const methods[] = {"", "GET\t", "\rGET", "G/T"};
    struct head head = head_with("HTTP/1.1", TEXT("Host: x\r\n"));
    for (size_t i = 0; i < NK_COUNT_OF(methods); i++) {
        head.method = methods[i];
        cr_expect_eq(rejection_status(&head), 400, "case %zu", i);
    }
}

Test(http_head, distinguishes_long_target_from_long_headers)
{
    static uint8_t target[HEAD_TARGET_BYTES_MAX + 1];
    memset(target, 'a', sizeof target);
    struct head head = head_with("HTTP/1.1", TEXT("Host: x\r\n"));
    head.target = nk_bytes_of(target, HEAD_TARGET_BYTES_MAX);
    head.size_bytes = HEAD_BYTES_MAX;
    cr_expect_eq(rejection_status(&head), 0);
    head.size_bytes++;
    cr_expect_eq(rejection_status(&head), 431);
    head.target.size++;
    cr_expect_eq(rejection_status(&head), 414);
}
