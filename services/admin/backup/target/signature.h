#pragma once

/* Signs S3 requests with AWS Signature Version 4.
 *
 * libcurl's CURLOPT_AWS_SIGV4 is not used, because its canonical form of a query differs between
 * releases. Version 8.14 signs "%2B" as "%20", and continuation tokens contain that character. */

#include "services/admin/backup/target/credentials_file.h"

#include "http.h"

struct signature_input {
    const struct credentials *credentials;
    const char *region;
    uint64_t wall_ms;

    /* The parts of the request's URL, which must be in canonical form: percent-encoded with
     * http_append_escaped, and with the parameters sorted by name. */
    const char *host;
    const char *path;
    const char *query;
};

/* Adds the signature and the headers that it covers. These include Content-MD5 for an upload,
 * because a bucket with Object Lock rejects an upload without a checksum. */
void signature_add_headers(const struct signature_input *input, struct http_request *request);
