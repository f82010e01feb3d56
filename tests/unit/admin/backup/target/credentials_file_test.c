#include "services/admin/backup/target/credentials_file.h"

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/buf.h"

#define PROFILE "aws_access_key_id = KEY\naws_secret_access_key = SECRET\n"

Test(admin_credentials_file, reads_lines_and_profiles)
{
    static const struct {
        const char *file;
        const char *session_token;
    } cases[] = {
        {"KEY\nSECRET", ""},
        {"\xef\xbb\xbfKEY \r\n\r\n\tSECRET \r\n", ""},
        {"KEY\nSECRET\na/b+c==\n", "a/b+c=="},
        {"[default]\n" PROFILE, ""},
        {"# comment\n[only]\n" PROFILE "; comment\nregion=eu-west-1\n", ""},
        {"[other]\nrole_arn = x\n[default]\n" PROFILE "[last]\naws_session_token = x\n", ""},
        {"[default]\r\nAWS_SESSION_TOKEN=a==\r\n" PROFILE, "a=="},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct credentials credentials = {0};
        cr_assert_eq(
            credentials_file_parse(nk_bytes_of_string(cases[i].file), &credentials, &reason), NK_OK,
            "case %zu: %s", i, memory);
        cr_expect_str_eq(credentials.access_key, "KEY");
        cr_expect_str_eq(credentials.secret, "SECRET");
        cr_expect_str_eq(credentials.session_token, cases[i].session_token);
        credentials_deinit(&credentials);
    }
}

Test(admin_credentials_file, rejects_other_files_without_quoting_them)
{
    static const char *const files[] = {
        "",
        "KEY:SECRET\n",
        "KEY\nSECRET\ntoken\nmore\n",
        "# comment\nKEY\nSECRET\n",
        "SECRET\nAKIA0123456789ABCDEF\n",
        "name\nAKIA0123456789ABCDEF\nSECRET\n",
        "SECRET7890123456789012345678901234567890\nKEY45678901234567890\n",
        "name\nKEY45678901234567890\nSECRET7890123456789012345678901234567890\n",
        "KEY\na/session+token==\nSECRET\n",
        "a+session+token\nSECRET\nKEY\n",
        "backup-user\nKEY\nSECRET\n",
        "KEY;SECRET\nOTHER;SECRET\n",
        "#comment\nKEY\nSECRET\n",
        "'SECRET'\n'KEY'\n",
        "KEY:SECRET\nbucket:KEY:SECRET\n",
        "Access key ID,Secret access key\r\nKEY,SECRET\r\n",
        "AWS_SECRET_ACCESS_KEY=SECRET\nAWS_ACCESS_KEY_ID=KEY\n",
        "{\n\"AccessKeyId\":\"KEY\",\n\"SecretAccessKey\":\"SECRET\"}\n",
        "secret: SECRET\nkey: KEY\n",
        "\xff\xfeKEY\nSECRET\n",
        PROFILE,
        "[default]\naws_secret_access_key = SECRET\n",
        "[default]\nKEY\nSECRET\n",
        "[default]\n" PROFILE PROFILE,
        "[default]\n" PROFILE "role_arn = other\n",
        "[first]\n" PROFILE "[second]\n" PROFILE,
    };
    for (size_t i = 0; i < NK_COUNT_OF(files); i++) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct credentials credentials = {0};
        cr_expect_eq(credentials_file_parse(nk_bytes_of_string(files[i]), &credentials, &reason),
                     NK_INVALID, "case %zu", i);
        cr_expect(reason.size > 0 && !reason.truncated && strstr(memory, "SECRET") == NULL, "%s",
                  memory);
    }
}

static enum nk_err parse_two_lines(const char *first, const char *second)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf file = {0};
    nk_buf_printf(&file, "%s\n%s\n", first, second);
    struct credentials credentials = {0};
    enum nk_err err = credentials_file_parse(nk_buf_bytes(&file), &credentials, &reason);
    credentials_deinit(&credentials);
    nk_buf_deinit(&file);
    return err;
}

Test(admin_credentials_file, accepts_generated_keys_only_in_the_right_order)
{
    static const struct {
        const char *access_key;
        const char *secret;
    } cases[] = {
        {"DO00EXAMPLE234567890", "secret7890123456789012345678901234567890+bc"},
        {"SCWEXAMPLE1234567890", "00000000-1111-2222-3333-444444444444"},
        {"GOOGEXAMPLE2345678901234", "secret7890123456789012345678901234567890"},
        {"GOOG1EXAMPLE3456789012345678901234567890123456789012345678901",
         "secret7890123456789012345678901234567890"},
        {"0123456789abcdef0123456789abcdef",
         "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"},
        {"GK0123456789abcdef01234567",
         "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"},
        {"0020123456789ab0000000001", "K002secret123456789012345678901"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        cr_expect_eq(parse_two_lines(cases[i].access_key, cases[i].secret), NK_OK, "case %zu", i);
        cr_expect_eq(parse_two_lines(cases[i].secret, cases[i].access_key), NK_INVALID, "case %zu",
                     i);
    }
}

Test(admin_credentials_file, accepts_keys_that_an_administrator_has_chosen)
{
    static const char *const access_keys[] = {
        "minioadmin", "test:tester", "backup#1",   "o'brien",
        "backup[eu]", "a;b",         "me@example", "norikv-production-backup-writer",
    };
    for (size_t i = 0; i < NK_COUNT_OF(access_keys); i++) {
        cr_expect_eq(parse_two_lines(access_keys[i], "password"), NK_OK, "%s", access_keys[i]);
        cr_expect_eq(parse_two_lines(access_keys[i], "PASSWORD901234567890"), NK_OK, "%s",
                     access_keys[i]);
    }
}
