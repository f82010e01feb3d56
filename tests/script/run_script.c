/* Usage: run_script [--rewrite] LANGUAGE FILE...
 *
 * Runs each script and compares its output with the expected output in the file. With --rewrite, it
 * replaces the expected output, so that the change can be reviewed as a diff. The exit status is 0
 * if all scripts match or were rewritten, 1 if a script failed, and 2 on a usage error. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "script.h"

#define WORDS_MAX ((size_t)16)

struct run {
    const struct script_language *language;
    void *ctx;
    const char *path;

    /* The unread part of the file, and the number of the last line that was read. */
    struct nk_bytes left;
    uint64_t line;

    /* The output of the current block. */
    struct nk_buf out;

    /* The file contents with the actual output in place of the expected output. */
    struct nk_buf result;
    size_t block_count;
    size_t difference_count;

    /* Set after an invalid command or a violated invariant. */
    bool failed;
};

/* Reads the next line, without its newline. Returns false at the end of the file. */
static bool next_line(struct run *run, struct nk_bytes *out_line)
{
    if (run->left.size == 0) {
        return false;
    }
    const uint8_t *end = memchr(run->left.data, '\n', run->left.size);
    size_t size = end != NULL ? (size_t)(end - run->left.data) : run->left.size;
    size_t taken = end != NULL ? size + 1 : size;
    *out_line = nk_bytes_of(run->left.data, size);
    run->left = nk_bytes_of(run->left.data + taken, run->left.size - taken);
    run->line++;
    return true;
}

static void copy_line(struct nk_buf *to, struct nk_bytes line)
{
    nk_buf_append(to, line);
    nk_buf_append_u8(to, '\n');
}

static void report_error(struct run *run, const char *message)
{
    (void)printf("%s:%llu: %s\n", run->path, (unsigned long long)run->line, message);
    run->failed = true;
}

static void run_command(struct run *run, struct nk_bytes line)
{
    char text[512];
    char *words[WORDS_MAX];
    size_t word_count = 0;
    if (line.size >= sizeof text) {
        report_error(run, "the line is too long");
        return;
    }
    memcpy(text, line.data, line.size);
    text[line.size] = '\0';
    for (char *word = strtok(text, " "); word != NULL; word = strtok(NULL, " ")) {
        if (word_count == WORDS_MAX) {
            report_error(run, "too many words");
            return;
        }
        words[word_count++] = word;
    }
    if (word_count == 0 || strcmp(words[0], "breakpoint") == 0) {
        return;
    }
    char memory[256];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    if (!run->language->command(run->ctx, words, word_count, &problem)) {
        report_error(run, memory);
    }
}

static struct nk_bytes line_of(struct nk_bytes *text)
{
    const uint8_t *end = memchr(text->data, '\n', text->size);
    size_t size = end != NULL ? (size_t)(end - text->data) : text->size;
    struct nk_bytes line = nk_bytes_of(text->data, size);
    size_t taken = nk_min_size(size + 1, text->size);
    *text = nk_bytes_of(text->data + taken, text->size - taken);
    return line;
}

static void print_lines(char mark, struct nk_bytes text)
{
    while (text.size > 0) {
        struct nk_bytes line = line_of(&text);
        (void)printf("%c %.*s\n", mark, (int)line.size, (const char *)line.data);
    }
}

/* Prints the expected and the actual output, starting at the first line that differs. */
static void show_difference(const struct run *run, uint64_t first_line, struct nk_bytes expected,
                            struct nk_bytes actual)
{
    uint64_t line = first_line;
    while (expected.size > 0 && actual.size > 0) {
        struct nk_bytes expected_rest = expected;
        struct nk_bytes actual_rest = actual;
        if (!nk_bytes_equal(line_of(&expected_rest), line_of(&actual_rest))) {
            break;
        }
        expected = expected_rest;
        actual = actual_rest;
        line++;
    }
    (void)printf("%s:%llu: expected (-), actual (+)\n", run->path, (unsigned long long)line);
    print_lines('-', expected);
    print_lines('+', actual);
}

/* Reads the expected output, which ends at an empty line, and compares it with the actual
 * output. */
static void end_block(struct run *run)
{
    struct nk_buf expected = {0};
    uint64_t first_line = run->line + 1;
    struct nk_bytes line;
    bool more;
    while ((more = next_line(run, &line)) && line.size > 0) {
        copy_line(&expected, line);
    }
    if (!nk_bytes_equal(nk_buf_bytes(&expected), nk_buf_bytes(&run->out))) {
        run->difference_count++;
        show_difference(run, first_line, nk_buf_bytes(&expected), nk_buf_bytes(&run->out));
    }
    nk_buf_append(&run->result, nk_buf_bytes(&run->out));
    if (more) {
        copy_line(&run->result, line);
    }
    nk_buf_clear(&run->out);
    nk_buf_deinit(&expected);
    run->block_count++;
}

static void run_lines(struct run *run)
{
    struct nk_bytes line;

    /* Set if commands have run since the last separator. */
    bool has_unchecked_commands = false;
    while (!run->failed && next_line(run, &line)) {
        copy_line(&run->result, line);
        if (nk_bytes_equal(line, nk_bytes_of_string("----"))) {
            end_block(run);
            has_unchecked_commands = false;
        } else if (line.size > 0 && line.data[0] != '#') {
            run_command(run, line);
            has_unchecked_commands = true;
        }
    }
    if (!run->failed && (has_unchecked_commands || run->block_count == 0)) {
        report_error(run, "missing \"----\" after the last command");
    }
}

static bool read_file(const char *path, struct nk_buf *out)
{
    FILE *file = fopen(path, "rb");
    if (file == NULL) {
        return false;
    }
    size_t size;
    do {
        nk_buf_reserve(out, 64 * NK_KIB);
        size = fread(out->data + out->size, 1, 64 * NK_KIB, file);
        out->size += size;
    } while (size > 0);
    bool ok = ferror(file) == 0;
    (void)fclose(file);
    return ok;
}

static bool write_file(const char *path, struct nk_bytes text)
{
    FILE *file = fopen(path, "wb");
    if (file == NULL) {
        return false;
    }
    bool ok = fwrite(text.data, 1, text.size, file) == text.size;
    return fclose(file) == 0 && ok;
}

/* Runs one script. Returns false if it fails or, unless `rewrite` is set, if its output differs. */
static bool run_file(const struct script_language *language, const char *path, bool rewrite)
{
    struct nk_buf text = {0};
    if (!read_file(path, &text)) {
        perror(path);
        nk_buf_deinit(&text);
        return false;
    }
    struct run run = {.language = language, .path = path, .left = nk_buf_bytes(&text)};
    run.ctx = language->open(&run.out);
    run_lines(&run);
    char memory[256];
    struct nk_text problem;
    nk_text_init(&problem, memory, sizeof memory);
    if (!language->close(run.ctx, &problem)) {
        report_error(&run, memory);
    }
    bool ok = !run.failed && run.difference_count == 0;
    if (rewrite && !run.failed) {
        ok = run.difference_count == 0 || write_file(path, nk_buf_bytes(&run.result));
    }
    (void)printf("%s: %zu blocks, %zu differ%s\n", path, run.block_count, run.difference_count,
                 rewrite && ok && run.difference_count > 0 ? ", rewritten" : "");
    nk_buf_deinit(&run.out);
    nk_buf_deinit(&run.result);
    nk_buf_deinit(&text);
    return ok;
}

bool script_parse_span(const char *word, uint64_t *out_ms)
{
    struct nk_bytes text = nk_bytes_of_string(word);
    uint64_t unit_ms = 1;
    if (text.size > 2 && memcmp(text.data + text.size - 2, "ms", 2) == 0) {
        text.size -= 2;
    } else if (text.size > 1 && text.data[text.size - 1] == 's') {
        text.size -= 1;
        unit_ms = NK_MS_PER_SEC;
    } else {
        return false;
    }
    uint64_t number;
    if (!nk_text_parse_u64(text, &number) || number > 1000000) {
        return false;
    }
    *out_ms = number * unit_ms;
    return true;
}

bool script_parse_option(const char *word, const char *name, uint64_t *out_number)
{
    size_t size = strlen(name);
    return strncmp(word, name, size) == 0 &&
           nk_text_parse_u64(nk_bytes_of_string(word + size), out_number);
}

static const struct script_language *language_of(const char *name)
{
    static const struct script_language *const languages[] = {
        &script_liveness, &script_raft, &script_lsm, &script_swim, &script_placement};
    for (size_t i = 0; i < NK_COUNT_OF(languages); i++) {
        if (strcmp(languages[i]->name, name) == 0) {
            return languages[i];
        }
    }
    return NULL;
}

int main(int argc, char **argv)
{
    int first = argc > 1 && strcmp(argv[1], "--rewrite") == 0 ? 2 : 1;
    const struct script_language *language = argc > first ? language_of(argv[first]) : NULL;
    if (language == NULL || argc <= first + 1) {
        (void)fprintf(stderr, "usage: %s [--rewrite] LANGUAGE FILE...\n", argv[0]);
        return 2;
    }
    bool ok = true;
    for (int i = first + 1; i < argc; i++) {
        ok = run_file(language, argv[i], first == 2) && ok;
    }
    return ok ? 0 : 1;
}
