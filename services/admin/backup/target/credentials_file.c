#include "services/admin/backup/target/credentials_file.h"

#include <ctype.h>
#include <strings.h>

#include "common/base/alloc.h"
#include "common/base/user_text.h"

enum field { FIELD_ACCESS_KEY, FIELD_SECRET, FIELD_SESSION_TOKEN, FIELD_COUNT };

/* The names in a profile. The first three are indexed by enum field. The others do not affect which
 * credentials a profile stands for, and are ignored. */
static const char *const profile_names[] = {
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
    "aws_expiration",
    "aws_security_token",
    "expiration",
    "output",
    "region",
    "x_principal_arn",
    "x_security_token_expires",
};

static bool has_any_of(struct nk_bytes text, const char *characters)
{
    bool found = false;
    for (size_t i = 0; i < text.size && !found; i++) {
        found = strchr(characters, text.data[i]) != NULL;
    }
    return found;
}

static char *copy_text(struct nk_bytes text)
{
    char *copy = nk_alloc_zero(text.size + 1, 1);
    return text.size > 0 ? memcpy(copy, text.data, text.size) : copy;
}

static bool is_visible_ascii(struct nk_bytes text)
{
    bool visible = true;
    for (size_t i = 0; i < text.size; i++) {
        visible &= text.data[i] > ' ' && text.data[i] <= '~';
    }
    return visible;
}

/* The Authorization header uses "/", "," and "=" as separators. The other characters occur in CSV,
 * JSON and shell files, whose first line may contain both keys. */
bool credentials_init(struct nk_bytes access_key, struct nk_bytes secret,
                      struct nk_bytes session_token, struct credentials *out_credentials)
{
    if (access_key.size == 0 || secret.size == 0 || !is_visible_ascii(access_key) ||
        has_any_of(access_key, "/,=;#\"'[]{}") || !is_visible_ascii(session_token)) {
        return false;
    }
    *out_credentials =
        (struct credentials){copy_text(access_key), copy_text(secret), copy_text(session_token)};
    return true;
}

void credentials_deinit(struct credentials *credentials)
{
    nk_free(credentials->access_key);
    nk_free(credentials->secret);
    nk_free(credentials->session_token);
    *credentials = (struct credentials){0};
}

static bool is_blank_or_comment(struct nk_bytes line)
{
    return line.size == 0 || line.data[0] == '#' || line.data[0] == ';';
}

static bool is_profile_header(struct nk_bytes line)
{
    return line.size > 2 && line.data[0] == '[' && line.data[line.size - 1] == ']';
}

static bool starts_with_profile(struct nk_bytes file)
{
    for (struct nk_bytes line; nk_user_text_next_line(&file, &line);) {
        if (!is_blank_or_comment(line)) {
            return is_profile_header(line);
        }
    }
    return false;
}

/* Finds the header of the profile "default", or else of the only profile. */
static bool choose_profile(struct nk_bytes file, struct nk_bytes *out_header)
{
    size_t count = 0;
    for (struct nk_bytes line; nk_user_text_next_line(&file, &line);) {
        if (is_profile_header(line)) {
            *out_header = line;
            count++;
        }
        if (nk_bytes_equal(line, nk_bytes_of_string("[default]"))) {
            return true;
        }
    }
    return count == 1;
}

/* Parses a line of the form "name = value". Returns false if the name is unknown or repeated. */
static bool parse_assignment(struct nk_bytes line, struct nk_bytes fields[FIELD_COUNT])
{
    const uint8_t *equals = memchr(line.data, '=', line.size);
    if (equals == NULL) {
        return false;
    }
    size_t offset = (size_t)(equals - line.data);
    struct nk_bytes name = nk_user_text_trim(nk_bytes_of(line.data, offset));
    for (size_t i = 0; i < NK_COUNT_OF(profile_names); i++) {
        if (name.size != strlen(profile_names[i]) ||
            strncasecmp((const char *)name.data, profile_names[i], name.size) != 0) {
            continue;
        }
        if (i >= FIELD_COUNT) {
            return true;
        }
        bool is_first = fields[i].size == 0;
        fields[i] = nk_user_text_trim(nk_bytes_of(equals + 1, line.size - offset - 1));
        return is_first;
    }
    return false;
}

static bool parse_profile(struct nk_bytes file, struct nk_bytes fields[FIELD_COUNT],
                          struct nk_text *reason)
{
    struct nk_bytes header = {0};
    if (!choose_profile(file, &header)) {
        nk_text_add(reason, "the file has several profiles, but none is named \"default\"");
        return false;
    }
    bool selected = false;
    size_t number = 1;
    for (struct nk_bytes line; nk_user_text_next_line(&file, &line); number++) {
        if (is_profile_header(line)) {
            selected = nk_bytes_equal(line, header);
        } else if (selected && !is_blank_or_comment(line) && !parse_assignment(line, fields)) {
            nk_text_printf(reason,
                           "line %zu is not supported; a profile must set aws_access_key_id, "
                           "aws_secret_access_key and optionally aws_session_token, once each",
                           number);
            return false;
        }
    }
    return true;
}

static bool is_aws_access_key(struct nk_bytes text)
{
    return text.size == 20 && (nk_bytes_starts_with(text, nk_bytes_of_string("AKIA")) ||
                               nk_bytes_starts_with(text, nk_bytes_of_string("ASIA")));
}

/* Returns whether the secret key is evidently on another line than the second. Like AWS, most
 * servers generate access key IDs of 20 capital letters and digits, and secret keys of 40
 * characters. The password file of s3fs has a line of the form "ID:SECRET" for each bucket. */
static bool has_misplaced_secret(const struct nk_bytes fields[FIELD_COUNT])
{
    struct nk_bytes second = fields[FIELD_SECRET];
    bool resembles_id = second.size == 20;
    for (size_t i = 0; i < second.size; i++) {
        resembles_id &= isupper(second.data[i]) || isdigit(second.data[i]);
    }
    return (resembles_id &&
            (fields[FIELD_ACCESS_KEY].size == 40 || fields[FIELD_SESSION_TOKEN].size == 40)) ||
           (has_any_of(fields[FIELD_ACCESS_KEY], ":") && has_any_of(second, ":"));
}

/* Returns false if there are too many lines, or if they are evidently in the wrong order. */
static bool parse_lines(struct nk_bytes file, struct nk_bytes fields[FIELD_COUNT])
{
    size_t count = 0;
    for (struct nk_bytes line; nk_user_text_next_line(&file, &line);) {
        if (line.size == 0) {
            continue;
        }
        if (count == FIELD_COUNT || (count > 0 && is_aws_access_key(line))) {
            return false;
        }
        fields[count++] = line;
    }
    return !has_misplaced_secret(fields);
}

enum nk_err credentials_file_parse(struct nk_bytes file, struct credentials *out_credentials,
                                   struct nk_text *reason)
{
    struct nk_bytes fields[FIELD_COUNT] = {0};
    if (!nk_user_text_check(file, reason)) {
        return NK_INVALID;
    }
    bool has_profiles = starts_with_profile(file);
    if (has_profiles && !parse_profile(file, fields, reason)) {
        return NK_INVALID;
    }
    if ((has_profiles || parse_lines(file, fields)) &&
        credentials_init(fields[FIELD_ACCESS_KEY], fields[FIELD_SECRET],
                         fields[FIELD_SESSION_TOKEN], out_credentials)) {
        return NK_OK;
    }
    nk_text_add(reason,
                has_profiles
                    ? "the profile must set aws_access_key_id and aws_secret_access_key, without "
                      "quotation marks or trailing comments"
                    : "the file must be an AWS credentials file, or have two lines: the access key "
                      "ID and the secret key; temporary credentials have the session token on a "
                      "third line");
    return NK_INVALID;
}
