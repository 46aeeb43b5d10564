#include "sim/sim_files.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/hash_table.h"
#include "script/script.h"
#include "sim/process/internal.h"
#include "wire/file_reply.h"
#include "wire/writer.h"

/* The name of a file on the disk is a 128-bit hash in hexadecimal, and a NUL; see hash_path(). */
enum { NAME_BYTES = 32 + 1 };
enum { FILE_MODE = 0644, DIR_MODE = 0755 };

/* Path attributes that the simulated disk lacks. Only the disk decides whether a file exists,
 * because a crash can undo a write or a removal. */
struct path_entry {
    char *path;
    bool is_dir;
    int mode;
    int64_t modified_ms;
    UT_hash_handle hh;
};

struct job {
    struct executor_job base; /* must be first, because callbacks cast it to struct job */
    struct sim_files *files;
    uint64_t call;
    uint64_t action; /* see script_actions.h */
    enum files_operation operation;
    char *path;
    struct slice data;
    bool starts_line;
    int mode;
    enum err err;
    struct errmsg errmsg;
    struct buffer result;
    LIST_ENTRY(job) link;
};

struct sim_files {
    struct sim_process *process;
    struct script_host *host;
    struct sim_fs *fs; /* NULL: not used yet */
    struct sim_executor executor;
    struct files_port port;
    LIST_HEAD(, job) jobs;
    struct path_entry *entries; /* by path */
};

/* ---- file contents --------------------------------------------------------------------------- */

/* Maps a path to its hash, because sim_fs does not support nested directories. */
static void hash_path(const char *path, char out[NAME_BYTES])
{
    XXH128_hash_t hash = XXH3_128bits(path, strlen(path));
    snprintf(out, NAME_BYTES, "%016" PRIx64 "%016" PRIx64, (uint64_t)hash.high64,
             (uint64_t)hash.low64);
}

static enum err read_file(const struct fs_port *fs, const char *name, struct buffer *out,
                          struct errmsg *errmsg)
{
    struct fs_file *file;
    uint64_t size = 0;
    size_t got = 0;
    enum err e = fs->v->open(fs->ctx, name, FS_READ, &file);
    if (e != ERR_OK) {
        return e;
    }
    e = fs->v->size(file, &size);
    if (size > FILES_BYTES_MAX) {
        fs->v->close(file);
        return err_format(errmsg, ERR_TOO_LARGE, "file is larger than 4 MiB");
    }
    uint8_t *content = alloc_zeroed((size_t)size + 1, 1);
    if (e == ERR_OK) {
        e = fs->v->read(file, 0, content, (size_t)size, &got);
    }
    if (e == ERR_OK) {
        write_bin(out, bytes_of(content, got));
    }
    free(content);
    fs->v->close(file);
    return e;
}

/* Writes and syncs a temporary file, and renames it. The caller must sync the directory. */
static enum err replace_file(const struct fs_port *fs, const char *name, struct bytes data)
{
    char temp_name[NAME_BYTES + sizeof ".new"];
    struct fs_file *file;
    snprintf(temp_name, sizeof temp_name, "%s.new", name);
    enum err e = fs->v->remove(fs->ctx, temp_name);
    if (e != ERR_OK && e != ERR_NOT_FOUND) {
        return e;
    }
    e = fs->v->open(fs->ctx, temp_name, FS_WRITE | FS_CREATE | FS_EXCLUSIVE, &file);
    if (e != ERR_OK) {
        return e;
    }
    e = data.size > 0 ? fs->v->write(file, 0, &data, 1) : ERR_OK;
    if (e == ERR_OK) {
        e = fs->v->sync(file);
    }
    fs->v->close(file);
    if (e == ERR_OK) {
        e = fs->v->rename(fs->ctx, temp_name, name);
    }
    if (e != ERR_OK) {
        fs->v->remove(fs->ctx, temp_name);
    }
    return e;
}

/* Appends durably to a file of `size` bytes. Performs the same steps as os/file_job.c, so that
 * a crash can leave the same states. */
static enum err append_record(const struct fs_port *fs, struct fs_file *file, uint64_t size,
                              const struct job *job)
{
    char last = '\n';
    size_t got;
    enum err e = ERR_OK;
    if (size == 0) {
        /* The file may have just been created, and its name must be durable too. */
        e = fs->v->sync_dir(fs->ctx, ".");
    } else if (job->starts_line) {
        e = fs->v->read(file, size - 1, &last, 1, &got);
    }
    if (e != ERR_OK || job->data.size == 0) {
        return e;
    }
    const struct bytes chunks[] = {bytes_of_string(last != '\n' ? "\n" : ""),
                                   slice_bytes(job->data)};
    e = fs->v->write(file, size, chunks, 2);
    if (e == ERR_OK) {
        e = fs->v->sync(file);
    }
    if (e != ERR_OK && fs->v->truncate(file, size) == ERR_OK) {
        (void)fs->v->sync(file);
    }
    return e;
}

static enum err append_file(const struct fs_port *fs, const char *name, const struct job *job)
{
    const struct bytes data = slice_bytes(job->data);
    struct fs_file *file;
    uint64_t size = 0;
    enum err e = fs->v->open(fs->ctx, name, FS_WRITE | FS_CREATE, &file);
    if (e != ERR_OK) {
        return e;
    }
    e = fs->v->size(file, &size);
    if (e == ERR_OK && job->operation == FILES_APPEND) {
        e = append_record(fs, file, size, job);
    } else if (e == ERR_OK && data.size > 0) {
        e = fs->v->write(file, size, &data, 1);
    }
    fs->v->close(file);
    return e;
}

/* ---- paths and directories ------------------------------------------------------------------- */

static struct path_entry *find_entry(const struct sim_files *f, struct bytes path)
{
    struct path_entry *entry;
    HASH_FIND(hh, f->entries, path.data, (unsigned)path.size, entry);
    return entry;
}

/* Records a change of a path, and returns its entry. */
static struct path_entry *touch_entry(struct sim_files *f, struct bytes path)
{
    struct path_entry *entry = find_entry(f, path);
    if (entry == NULL) {
        entry = NEW(struct path_entry);
        entry->path = alloc_zeroed(path.size + 1, 1);
        memcpy(entry->path, path.data, path.size);
        entry->mode = FILE_MODE;
        HASH_ADD_KEYPTR(hh, f->entries, entry->path, (unsigned)path.size, entry);
    }
    entry->modified_ms = clock_wall_ms(sim_clock_port(&f->process->clock));
    return entry;
}

static bool is_dir(const struct sim_files *f, const char *path)
{
    const struct path_entry *entry = find_entry(f, bytes_of_string(path));
    if (entry != NULL) {
        return entry->is_dir;
    }
    /* The node's own directory and the root always exist. */
    return path[0] == 0 || strcmp(path, "/") == 0;
}

/* Errors: NOT_FOUND, IO. */
static enum err get_file_size(const struct sim_files *f, const char *path, uint64_t *out_bytes)
{
    const struct fs_port *fs = sim_fs_port(f->fs);
    struct fs_file *file;
    char name[NAME_BYTES];
    hash_path(path, name);
    enum err e = fs->v->open(fs->ctx, name, FS_READ, &file);
    if (e == ERR_OK) {
        e = fs->v->size(file, out_bytes);
        fs->v->close(file);
    }
    return e;
}

/* Returns true unless the entry's file is known to be absent from the disk. */
static bool may_exist_on_disk(const struct sim_files *f, const struct path_entry *entry)
{
    uint64_t size_bytes;
    return get_file_size(f, entry->path, &size_bytes) != ERR_NOT_FOUND;
}

/* Returns the next slash after a position, or NULL. From the start of a path, this skips a leading
 * slash, so each result is the end of the path of a parent. */
static const char *next_slash(const char *after)
{
    return strchr(after + 1, '/');
}

static bool has_file_as_parent(const struct sim_files *f, const char *path)
{
    for (const char *slash = next_slash(path); slash != NULL; slash = next_slash(slash)) {
        const struct path_entry *parent = find_entry(f, bytes_of(path, (size_t)(slash - path)));
        if (parent != NULL && !parent->is_dir && may_exist_on_disk(f, parent)) {
            return true;
        }
    }
    return false;
}

/* ---- disk jobs ------------------------------------------------------------------------------- */

/* Updates the entries of a written file and its parents. A simulated host starts without
 * directories, so a write creates the parents even if the path is absolute. */
static void record_write(const struct job *job)
{
    struct sim_files *f = job->files;
    for (const char *slash = next_slash(job->path); slash != NULL; slash = next_slash(slash)) {
        struct path_entry *parent =
            touch_entry(f, bytes_of(job->path, (size_t)(slash - job->path)));
        parent->is_dir = true;
    }
    struct path_entry *entry = touch_entry(f, bytes_of_string(job->path));
    if (job->mode != FILES_MODE_DEFAULT) {
        entry->mode = job->mode;
    }
}

static enum err run_write(struct job *job, const char *name)
{
    const struct fs_port *fs = sim_fs_port(job->files->fs);
    if (has_file_as_parent(job->files, job->path)) {
        return err_format(&job->errmsg, ERR_IO, "Not a directory");
    }
    enum err e = replace_file(fs, name, slice_bytes(job->data));
    if (e != ERR_OK) {
        return e;
    }
    record_write(job);
    return fs->v->sync_dir(fs->ctx, ".");
}

static enum err run_append(struct job *job, const char *name)
{
    if (has_file_as_parent(job->files, job->path)) {
        return err_format(&job->errmsg, ERR_IO, "Not a directory");
    }
    enum err e = append_file(sim_fs_port(job->files->fs), name, job);
    /* A failed append can leave a new, empty file, which needs its entries like any other. */
    uint64_t size_bytes;
    if (e == ERR_OK || get_file_size(job->files, job->path, &size_bytes) == ERR_OK) {
        record_write(job);
    }
    return e;
}

static enum err run_stat(struct job *job)
{
    const struct path_entry *entry = find_entry(job->files, bytes_of_string(job->path));
    if (entry == NULL) {
        return ERR_NOT_FOUND;
    }
    struct file_info info = {.type = entry->is_dir ? "directory" : "file",
                             .mode = (unsigned)(entry->is_dir ? DIR_MODE : entry->mode),
                             .modified_ms = entry->modified_ms};
    enum err e = entry->is_dir ? ERR_OK : get_file_size(job->files, job->path, &info.size_bytes);
    if (e == ERR_OK) {
        write_file_info(&job->result, &info);
    }
    return e;
}

/* Returns the last component of an entry's path if the entry exists and is in dir, or else NULL. */
static const char *name_in_dir(const struct sim_files *f, const struct path_entry *entry,
                               const char *dir)
{
    const char *slash = strrchr(entry->path, '/');
    /* The parent of "a" is "", and the parent of "/a" is "/". */
    size_t parent_size = 0;
    if (slash != NULL) {
        parent_size = slash == entry->path ? 1 : (size_t)(slash - entry->path);
    }
    if (!bytes_is(bytes_of(entry->path, parent_size), dir)) {
        return NULL;
    }
    if (!entry->is_dir && !may_exist_on_disk(f, entry)) {
        return NULL;
    }
    return slash != NULL ? slash + 1 : entry->path;
}

static enum err run_list(struct job *job)
{
    const struct sim_files *f = job->files;
    if (!is_dir(f, job->path)) {
        uint64_t size_bytes;
        enum err e = get_file_size(f, job->path, &size_bytes);
        if (e != ERR_OK) {
            return e;
        }
        return err_format(&job->errmsg, ERR_IO, "Not a directory");
    }
    struct file_names names = {0};
    enum err e = ERR_OK;
    for (const struct path_entry *entry = f->entries; entry != NULL && e == ERR_OK;
         entry = entry->hh.next) {
        const char *name = name_in_dir(f, entry, job->path);
        if (name != NULL) {
            e = file_names_add(&names, name, &job->errmsg);
        }
    }
    if (e == ERR_OK) {
        write_file_names(&job->result, &names);
    }
    file_names_close(&names);
    return e;
}

static enum err remove_dir(struct job *job, struct path_entry *dir)
{
    const struct sim_files *f = job->files;
    for (const struct path_entry *entry = f->entries; entry != NULL; entry = entry->hh.next) {
        if (name_in_dir(f, entry, job->path) != NULL) {
            return err_format(&job->errmsg, ERR_IO, "Directory not empty");
        }
    }
    dir->is_dir = false; /* The entry now describes a file that is not on the disk. */
    return ERR_OK;
}

static enum err run_remove(struct job *job, const char *name)
{
    const struct fs_port *fs = sim_fs_port(job->files->fs);
    struct path_entry *entry = find_entry(job->files, bytes_of_string(job->path));
    if (entry == NULL) {
        return ERR_NOT_FOUND;
    }
    if (entry->is_dir) {
        return remove_dir(job, entry);
    }
    entry->mode = FILE_MODE; /* A later file of this name does not inherit the mode. */
    enum err e = fs->v->remove(fs->ctx, name);
    if (e != ERR_OK || job->operation == FILES_DISCARD) {
        return e;
    }
    return fs->v->sync_dir(fs->ctx, ".");
}

static enum err run_operation(struct job *job)
{
    char name[NAME_BYTES];
    hash_path(job->path, name);
    bool needs_file = job->operation == FILES_READ || job->operation == FILES_WRITE ||
                      job->operation == FILES_APPEND;
    if (needs_file && is_dir(job->files, job->path)) {
        return err_format(&job->errmsg, ERR_IO, "not a regular file");
    }
    switch (job->operation) {
    case FILES_READ:
        return read_file(sim_fs_port(job->files->fs), name, &job->result, &job->errmsg);
    case FILES_WRITE:
        return run_write(job, name);
    case FILES_APPEND:
    case FILES_APPEND_UNSYNCED:
        return run_append(job, name);
    case FILES_STAT:
        return run_stat(job);
    case FILES_LIST:
        return run_list(job);
    case FILES_REMOVE:
    case FILES_DISCARD:
        return run_remove(job, name);
    }
    return ERR_INVALID;
}

static void run_job(struct executor_job *executor_job)
{
    struct job *job = (struct job *)executor_job;
    const struct script_actions *actions = job->files->process->options.actions;
    if (script_actions_fault(actions, job->action).kind != CALL_FAULT_ERROR) {
        job->err = run_operation(job);
    } else {
        const bool needs_space = job->operation == FILES_WRITE || job->operation == FILES_APPEND;
        job->err = needs_space ? ERR_NO_SPACE : ERR_IO;
    }
}

static void job_free(struct job *job)
{
    LIST_REMOVE(job, link);
    slice_close(&job->data);
    buffer_close(&job->result);
    free(job->path);
    free(job);
}

static const char *describe_error(const struct job *job)
{
    if (job->errmsg.text[0] != 0) {
        return job->errmsg.text;
    }
    if (job->err == ERR_NOT_FOUND) {
        return job->operation == FILES_LIST ? "no such directory" : "no such file";
    }
    return err_message(job->err);
}

static void on_finished(void *ctx, struct executor_job *executor_job, uint64_t ordinal, bool synced)
{
    (void)ordinal, (void)synced;
    struct sim_files *f = ctx;
    struct job *job = (struct job *)executor_job;
    struct buffer message = {0};
    world_mix(f->process->world, job->call, (uint64_t)job->err);
    if (job->err != ERR_OK) {
        buffer_add_format(&message, "%s: %s", job->path, describe_error(job));
    } else {
        script_actions_on_effect(f->process->options.actions, job->action);
    }
    script_actions_on_reply(f->process->options.actions, job->action, job->err);
    script_host_reply(f->host, job->call, job->err,
                      job->err != ERR_OK ? buffer_text(&message) : NULL,
                      slice_copy(buffer_bytes(&job->result)));
    buffer_close(&message);
    job_free(job);
}

/* ---- port operations ------------------------------------------------------------------------- */

static void ensure_disk(struct sim_files *f)
{
    static const struct sim_disk_rule rule = {.job = {.min_us = 100, .max_us = 2000}};
    struct sim_process *p = f->process;
    if (f->fs != NULL) {
        return;
    }
    f->fs = sim_fs_new(world_next_seed(p->world), p->options.node.name);
    f->executor.fs = f->fs;
    /* The executor survives a wipe. Initializing it again would reset its generation, and the
     * timers of discarded jobs could become valid again. */
    if (f->executor.world == NULL) {
        sim_executor_init(&f->executor, p->world, f->fs, &rule);
        f->executor.finished = on_finished;
        f->executor.ctx = f;
    }
}

bool sim_files_used(const struct sim_files *f)
{
    return f->fs != NULL;
}

struct sim_fs *sim_files_disk(struct sim_files *f)
{
    ensure_disk(f);
    return f->fs;
}

struct sim_executor *sim_files_executor(struct sim_files *f)
{
    ensure_disk(f);
    return &f->executor;
}

static struct job *job_new(struct sim_files *f, const struct files_request *request)
{
    ensure_disk(f);
    struct job *job = NEW(struct job);
    job->files = f;
    job->operation = request->operation;
    job->path = alloc_string(request->path);
    job->data = slice_copy(request->data);
    job->mode = request->mode;
    job->starts_line = request->starts_line;
    LIST_INSERT_HEAD(&f->jobs, job, link);
    return job;
}

static void port_submit(void *ctx, uint64_t call, const struct files_request *request)
{
    struct sim_files *f = ctx;
    struct job *job = job_new(f, request);
    job->base.run = run_job;
    job->call = call;
    job->action = script_actions_begin_file(
        f->process->options.actions,
        (struct script_action_origin){.scripts = f->host, .host = f->process->options.host},
        request);
    executor_submit(&f->executor.port, &job->base);
}

/* A crash rolls back a part of the running job, which must not undo what the test has done or seen.
 * Returns true if that could happen to this job of the test. */
static bool depends_on_running_job(const struct job *job)
{
    const struct job *running = (const struct job *)job->files->executor.running;
    if (running == NULL) {
        return false;
    }
    return job->operation != FILES_READ || strcmp(running->path, job->path) == 0;
}

enum err sim_files_run(struct sim_process *p, const struct files_request *request,
                       struct buffer *result, struct errmsg *errmsg)
{
    struct sim_files *f = p->files;
    struct job *job = job_new(f, request);
    sim_fs_suspend_faults(f->fs, true);
    const enum err e = run_operation(job);
    job->err = e;
    sim_fs_suspend_faults(f->fs, false);
    if (depends_on_running_job(job)) {
        sim_fs_job_keep(f->fs);
    }
    if (e != ERR_OK) {
        err_format(errmsg, e, "%s", describe_error(job));
    }
    buffer_add_bytes(result, buffer_bytes(&job->result));
    job_free(job);
    return e;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_files *sim_files_new(struct sim_process *p)
{
    struct sim_files *f = NEW(struct sim_files);
    f->process = p;
    f->port = (struct files_port){.ctx = f, .submit = port_submit};
    LIST_INIT(&f->jobs);
    return f;
}

void sim_files_set_host(struct sim_files *f, struct script_host *host)
{
    f->host = host;
}

const struct files_port *sim_files_port(const struct sim_files *f)
{
    return &f->port;
}

void sim_files_crash(struct sim_files *f, bool is_host_crash)
{
    if (f->fs == NULL) {
        return;
    }
    sim_executor_reset(&f->executor);
    if (is_host_crash) {
        sim_fs_crash_host(f->fs);
    } else {
        sim_fs_crash_process(f->fs);
    }
    struct job *job;
    while ((job = LIST_FIRST(&f->jobs)) != NULL) {
        job_free(job); /* NOLINT(clang-analyzer-unix.Malloc): job_free() unlinks */
    }
}

void sim_files_wipe(struct sim_files *f)
{
    sim_files_crash(f, true);
    sim_fs_free(f->fs);
    f->fs = NULL;
    struct path_entry *entry = f->entries;
    HASH_CLEAR(hh, f->entries);
    for (struct path_entry *next; entry != NULL; entry = next) {
        next = entry->hh.next;
        free(entry->path);
        free(entry);
    }
}

void sim_files_free(struct sim_files *f)
{
    if (f != NULL) {
        sim_files_wipe(f);
        free(f);
    }
}
