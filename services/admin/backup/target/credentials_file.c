#include "services/admin/backup/target/credentials_file.h"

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

/* The Authorization header uses "/", "," and "=" as separators. The other characters start the
 * comments and the values of configuration files. Elsewhere in an ID, they are legitimate. */
bool credentials_init(struct nk_bytes access_key, struct nk_bytes secret,
                      struct nk_bytes session_token, struct credentials *out_credentials)
{
    if (access_key.size == 0 || secret.size == 0 || !is_visible_ascii(access_key) ||
        has_any_of(access_key, "/,=") || has_any_of(nk_bytes_of(access_key.data, 1), ";#\"'[{") ||
        !is_visible_ascii(session_token)) {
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

#define CAPITALS_AND_DIGITS "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789"
#define HEX_DIGITS          "0123456789abcdef"

/* The forms of the keys that common services generate. The first form is that of AWS, and of most
 * other servers. */
static const struct {
    const char *id_prefix;

    /* The characters of the ID after its prefix. */
    const char *id_characters;
    size_t id_size;
    size_t secret_size;
} generated_keys[] = {
    {"", CAPITALS_AND_DIGITS, 20, 40},
    {"DO", CAPITALS_AND_DIGITS, 20, 43},
    {"SCW", CAPITALS_AND_DIGITS, 20, 36},
    {"GOOG", CAPITALS_AND_DIGITS, 24, 40},
    {"GOOG", CAPITALS_AND_DIGITS, 61, 40},
    {"GK", HEX_DIGITS, 26, 64},
    {"", HEX_DIGITS, 32, 64},
    {"00", HEX_DIGITS, 25, 31},
};

static bool is_generated_pair(struct nk_bytes id, struct nk_bytes secret)
{
    bool found = false;
    for (size_t i = 0; i < NK_COUNT_OF(generated_keys) && !found; i++) {
        struct nk_bytes prefix = nk_bytes_of_string(generated_keys[i].id_prefix);
        found = id.size == generated_keys[i].id_size &&
                secret.size == generated_keys[i].secret_size && nk_bytes_starts_with(id, prefix);
        for (size_t at = prefix.size; at < id.size && found; at++) {
            found = has_any_of(nk_bytes_of(id.data + at, 1), generated_keys[i].id_characters);
        }
    }
    return found;
}

/* Returns whether the secret key is evidently on another line than the second. A session token is
 * longer than both keys. The password file of s3fs and some CSV files have both keys on every line.
 * Two swapped lines cannot be detected if an administrator has chosen the keys. */
static bool has_misplaced_secret(const struct nk_bytes fields[FIELD_COUNT])
{
    struct nk_bytes first = fields[FIELD_ACCESS_KEY];
    struct nk_bytes second = fields[FIELD_SECRET];
    struct nk_bytes third = fields[FIELD_SESSION_TOKEN];
    return is_generated_pair(second, first) || is_generated_pair(second, third) ||
           (third.size > 0 && third.size <= nk_max_size(first.size, second.size)) ||
           (has_any_of(first, ":") && has_any_of(second, ":")) ||
           (has_any_of(first, ";") && has_any_of(second, ";"));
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
