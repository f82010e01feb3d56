/* The small files that a process keeps in data_dir/run:
 *
 *   <role>.json         who runs and where it listens, from the moment it serves until it stops
 *   <role>.incarnation  the number of the last process, for the next one
 *
 * Each is replaced in one step: written as <name>.new, then renamed.  Nothing is synced: after a
 * crash of the machine the process is gone as well, and incarnations go on by the clock.
 *
 * A start on a full disk writes them, too.  A file that is not needed any more is therefore not
 * removed but renamed to <name>.new, and the next one is written over it, into the same block. */

#include "services/program/program.h"

#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/service/json.h"

#define NAME_BYTES_MAX     64
#define RUN_FILE_BYTES_MAX ((size_t)4096)

static const char run_file[] = ".json";
static const char incarnation_file[] = ".incarnation";

static void name_of(const char *role, const char *ending, const char *more,
                    char out_name[NAME_BYTES_MAX]);
static enum nk_err write_over(const struct nk_fs *fs, const char *name, struct nk_bytes contents);
static enum nk_err replace(const struct nk_fs *fs, const char *role, const char *ending,
                           struct nk_bytes contents);
static struct nk_bytes read_all(const struct nk_fs *fs, const char *role, const char *ending,
                                char *memory, size_t size);
static bool read_number(struct nk_bytes text, const char *name, uint64_t *out_number);
static bool read_text(struct nk_bytes text, const char *name, char *out, size_t capacity);

/* ---- Run files ---- */

enum nk_err program_run_file_write(const struct nk_fs *fs, const char *role, const char *node_id,
                                   const struct program_run_file *file, const char *bus_addr)
{
    struct nk_buf text;
    struct nk_json json;
    nk_buf_init(&text);
    nk_json_init(&json, &text);
    nk_json_open(&json, '{');
    nk_json_name(&json, "role");
    nk_json_text(&json, role);
    nk_json_name(&json, "node_id");
    nk_json_text(&json, node_id);
    nk_json_name(&json, "version");
    nk_json_text(&json, NK_BUILD_VERSION);
    nk_json_name(&json, "pid");
    nk_json_number(&json, file->pid);
    nk_json_name(&json, "rpc_addr");
    nk_json_text(&json, file->rpc_addr);
    nk_json_name(&json, "http_addr");
    nk_json_text(&json, file->http_addr);
    if (file->tls) {
        nk_json_name(&json, "tls");
        nk_json_bool(&json, true);
    }
    nk_json_name(&json, "bus_addr");
    nk_json_text(&json, bus_addr);
    nk_json_close(&json, '}');
    nk_buf_append_u8(&text, '\n');
    enum nk_err err = replace(fs, role, run_file, nk_buf_bytes(&text));
    nk_buf_deinit(&text);
    return err;
}

bool program_run_file_lost(const struct nk_fs *fs, const char *role)
{
    char name[NAME_BYTES_MAX];
    name_of(role, run_file, "", name);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_READ, &file);
    nk_fs_close(fs, &file);
    if (err != NK_NOT_FOUND) {
        return false;
    }
    /* If it fails, what is written next fails as well and says why. */
    err = nk_fs_mkdir(fs, "run");
    (void)err;
    return true;
}

enum nk_err program_run_file_read(const struct nk_fs *fs, const char *role,
                                  struct program_run_file *out_file)
{
    char memory[RUN_FILE_BYTES_MAX];
    struct nk_bytes text = read_all(fs, role, run_file, memory, sizeof memory);
    struct program_run_file file;
    bool whole = text.size >= 2 && text.data[0] == '{' && text.data[text.size - 1] == '\n' &&
                 text.data[text.size - 2] == '}';
    if (!whole || !read_number(text, "pid", &file.pid) ||
        !read_text(text, "rpc_addr", file.rpc_addr, sizeof file.rpc_addr) ||
        !read_text(text, "http_addr", file.http_addr, sizeof file.http_addr)) {
        return NK_INVALID;
    }
    static const char tls[] = ",\"tls\":true";
    file.tls = memmem(text.data, text.size, tls, strlen(tls)) != NULL;
    *out_file = file;
    return NK_OK;
}

void program_run_file_remove(const struct nk_fs *fs, const char *role)
{
    char name[NAME_BYTES_MAX];
    char new_name[NAME_BYTES_MAX];
    name_of(role, run_file, "", name);
    name_of(role, run_file, ".new", new_name);
    enum nk_err err = nk_fs_rename(fs, name, new_name);
    (void)err;
}

/* ---- Incarnations ---- */

/* The wall clock in the upper bits makes incarnations grow when the file is lost; the file makes
 * them grow when the clock goes back; the random bits differ when neither helps. */
uint64_t program_incarnation(const struct nk_fs *fs, const char *role, uint64_t wall_ms,
                             uint64_t random)
{
    char memory[32];
    struct nk_bytes digits = read_all(fs, role, incarnation_file, memory, sizeof memory);
    uint64_t last = 0;
    if (digits.size == 0 || digits.data[digits.size - 1] != '\n' ||
        !nk_text_parse_u64(nk_bytes_of(digits.data, digits.size - 1), &last)) {
        last = 0; /* unknown */
    }
    uint64_t incarnation = wall_ms << 16 | (random & 0xffff) | 1;
    if (last < UINT64_MAX) {
        incarnation = nk_max_u64(incarnation, last + 1);
    }
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    nk_text_add_u64(&text, incarnation);
    nk_text_add(&text, "\n");
    /* If it fails, as on a full disk, the next start goes by the clock alone. */
    enum nk_err err = replace(fs, role, incarnation_file, nk_bytes_of(text.data, text.size));
    (void)err;
    return incarnation;
}

/* ---- Files ---- */

/* "run/<role><ending><more>" */
static void name_of(const char *role, const char *ending, const char *more,
                    char out_name[NAME_BYTES_MAX])
{
    (void)snprintf(out_name, NAME_BYTES_MAX, "run/%s%s%s", role, ending, more);
}

/* If the disk is full and there is no <name>.new, the file itself gives its block. */
static enum nk_err replace(const struct nk_fs *fs, const char *role, const char *ending,
                           struct nk_bytes contents)
{
    char name[NAME_BYTES_MAX];
    char new_name[NAME_BYTES_MAX];
    name_of(role, ending, "", name);
    name_of(role, ending, ".new", new_name);
    enum nk_err err = write_over(fs, new_name, contents);
    if (err == NK_NO_SPACE && nk_fs_rename(fs, name, new_name) == NK_OK) {
        err = write_over(fs, new_name, contents);
    }
    return err == NK_OK ? nk_fs_rename(fs, new_name, name) : err;
}

static enum nk_err write_over(const struct nk_fs *fs, const char *name, struct nk_bytes contents)
{
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_WRITE, &file);
    if (err == NK_NOT_FOUND) {
        err = nk_fs_open(fs, name, NK_FS_CREATE, &file);
    }
    if (err == NK_OK) {
        err = nk_fs_pwrite(fs, file, 0, contents);
    }
    if (err == NK_OK) {
        err = nk_fs_truncate(fs, file, contents.size);
    }
    nk_fs_close(fs, &file);
    return err;
}

/* The file's first `size` bytes; empty: it cannot be read. */
static struct nk_bytes read_all(const struct nk_fs *fs, const char *role, const char *ending,
                                char *memory, size_t size)
{
    char name[NAME_BYTES_MAX];
    name_of(role, ending, "", name);
    struct nk_file *file = NULL;
    size_t got = 0;
    enum nk_err err = nk_fs_open(fs, name, NK_FS_READ, &file);
    if (err == NK_OK) {
        err = nk_fs_pread(fs, file, 0, memory, size, &got);
    }
    nk_fs_close(fs, &file);
    return nk_bytes_of(memory, err == NK_OK ? got : 0);
}

/* ---- Reading JSON ----
 *
 * One flat object, written above, whose texts need no escapes: a name is found with its quotes and
 * colon, its value ends with the quote or the last digit. */

/* The text behind `"name":`; empty: there is no such name. */
static struct nk_bytes value_of(struct nk_bytes text, const char *name)
{
    char memory[32];
    struct nk_text quoted;
    nk_text_init(&quoted, memory, sizeof memory);
    nk_text_add(&quoted, "\"");
    nk_text_add(&quoted, name);
    nk_text_add(&quoted, "\":");
    struct nk_bytes wanted = nk_bytes_of(quoted.data, quoted.size);
    while (text.size > 0 && !nk_bytes_starts_with(text, wanted)) {
        text = nk_bytes_of(text.data + 1, text.size - 1);
    }
    size_t skip = text.size > 0 ? wanted.size : 0;
    return nk_bytes_of(text.data + skip, text.size - skip);
}

static bool read_text(struct nk_bytes text, const char *name, char *out, size_t capacity)
{
    struct nk_bytes value = value_of(text, name);
    if (value.size == 0 || value.data[0] != '"') {
        return false;
    }
    size_t end = 1;
    while (end < value.size && value.data[end] != '"' && value.data[end] != '\\') {
        end++;
    }
    if (end == value.size || value.data[end] != '"' || end > capacity) {
        return false;
    }
    memcpy(out, value.data + 1, end - 1);
    out[end - 1] = '\0';
    return true;
}

static bool read_number(struct nk_bytes text, const char *name, uint64_t *out_number)
{
    struct nk_bytes value = value_of(text, name);
    size_t end = 0;
    while (end < value.size && value.data[end] >= '0' && value.data[end] <= '9') {
        end++;
    }
    return nk_text_parse_u64(nk_bytes_of(value.data, end), out_number);
}
