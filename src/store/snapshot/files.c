/* Tracks the current snapshot and pinned snapshots, and removes obsolete files. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/store_internal.h"

/* ---- files ---------------------------------------------------------------------------------- */

struct snapshot_file *snapshots_add(struct store *s, const struct store_snapshot *info)
{
    struct snapshot_file *file = NEW(struct snapshot_file);
    file->info = *info;
    uint8_t *meta = alloc_bytes(info->meta.size + 1); /* Avoids an empty allocation. */
    if (info->meta.size > 0) {
        memcpy(meta, info->meta.data, info->meta.size);
    }
    file->info.meta.data = meta;
    LIST_INSERT_HEAD(&s->snapshots.files, file, link);
    return file;
}

void snapshots_free_file(struct snapshot_file *file)
{
    LIST_REMOVE(file, link);
    free((uint8_t *)(uintptr_t)file->info.meta.data);
    free(file);
}

/* Frees a snapshot that is neither current nor pinned, and queues its file for removal. */
static void drop_if_unneeded(struct store *s, struct snapshot_file *file)
{
    if (file->is_current || file->pins > 0) {
        return;
    }
    char name[SNAPSHOT_NAME_BYTES];
    snapshot_name(file->info.last, name);
    bool named = file->named;
    snapshots_free_file(file);
    if (named) {
        snapshots_remove(s, name);
    }
}

void snapshots_set_current(struct store *s, struct snapshot_file *file)
{
    struct snapshot_file *previous = s->snapshots.current;
    ASSERT(previous == NULL || previous->info.last.index <= file->info.last.index);
    s->snapshots.current = file;
    s->snapshots.generation++;
    s->damage.in_snapshot = false;
    file->is_current = true;
    if (previous != NULL) {
        previous->is_current = false;
        /* A snapshot with the same index has taken over the name, which must not be removed. */
        previous->named = previous->info.last.index < file->info.last.index;
        drop_if_unneeded(s, previous);
    }
}

void snapshots_release(struct store *s, struct snapshot_file *file)
{
    ASSERT(file->pins > 0);
    file->pins--;
    drop_if_unneeded(s, file);
}

const struct store_snapshot *store_snapshot(const struct store *s)
{
    static const struct store_snapshot none;
    return s->snapshots.current != NULL ? &s->snapshots.current->info : &none;
}

const struct store_snapshot *store_pin(struct store *s)
{
    if (s->snapshots.current == NULL) {
        return NULL;
    }
    s->snapshots.current->pins++;
    return &s->snapshots.current->info;
}

void store_unpin(struct store *s, const struct store_snapshot *held)
{
    struct snapshot_file *file;
    LIST_FOREACH (file, &s->snapshots.files, link) {
        if (&file->info == held) {
            snapshots_release(s, file);
            return;
        }
    }
    ASSERT(file != NULL); /* Always fails: held is not a registered snapshot. */
}

/* ---- removing ------------------------------------------------------------------------------- */

static void start_removal(struct store *s)
{
    struct removal_job *r = &s->snapshots.removal;
    if (r->running || r->names_count == 0 || s->status.failed) {
        return;
    }
    memcpy(r->name, r->names[--r->names_count], sizeof r->name);
    r->running = true;
    executor_submit(s->options.disk, &r->job);
}

static void removal_run(struct executor_job *job)
{
    struct removal_job *r = (struct removal_job *)job;
    const struct fs_port *fs = r->store->options.fs;
    /* No sync is needed, because startup removes a file that reappears. */
    r->err = fs->v->remove(fs->ctx, r->name);
}

static void removal_done(struct executor_job *job)
{
    struct removal_job *r = (struct removal_job *)job;
    r->running = false;
    if (r->err != ERR_OK && r->err != ERR_NOT_FOUND) {
        log_warn(r->store->options.log, "cannot remove obsolete snapshot",
                 log_text("file", r->name), log_text("err", err_name(r->err)));
    }
    start_removal(r->store);
}

void snapshots_remove(struct store *s, const char *name)
{
    struct removal_job *r = &s->snapshots.removal;
    r->names = alloc_resize(r->names, r->names_count + 1, sizeof *r->names);
    snprintf(r->names[r->names_count++], sizeof *r->names, "%s", name);
    start_removal(s);
}

/* ---- Lifecycle ------------------------------------------------------------------------------- */

void snapshots_init(struct store *s)
{
    LIST_INIT(&s->snapshots.files);
    s->snapshots.removal.store = s;
    s->snapshots.removal.job = (struct executor_job){.run = removal_run, .done = removal_done};
    snapshot_save_init(s);
    snapshot_receive_init(s);
}

void snapshots_close(struct store *s)
{
    struct snapshot_file *next;
    snapshot_save_close(s);
    snapshot_receive_close(s);
    for (struct snapshot_file *file = LIST_FIRST(&s->snapshots.files); file != NULL; file = next) {
        next = LIST_NEXT(file, link);
        snapshots_free_file(file);
    }
    free(s->snapshots.removal.names);
    s->snapshots.removal.names = NULL;
}

bool snapshots_idle(const struct store *s)
{
    const struct snapshots *snapshots = &s->snapshots;
    return snapshots->save.request == NULL && snapshots->receiver.chunks_running == 0 &&
           snapshots->receiver.request == NULL && snapshots->install == NULL &&
           !snapshots->removal.running && snapshots->reads_running == 0;
}
