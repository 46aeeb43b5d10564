/* Loads a snapshot block by block. The disk thread reads and verifies each block, and the event
 * loop consumes it. */
#include <stddef.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/store_internal.h"

struct store_load_state {
    struct snapshot_file *file; /* Pinned until store_load_close(). */
    const char *name;           /* SNAPSHOT_INCOMING or current_name. */
    char current_name[SNAPSHOT_NAME_BYTES];
    struct snapshot_reader reader;
    bool is_open;       /* The first job has opened the reader. */
    struct bytes pairs; /* Unconsumed part of the block; points into the reader. */
};

static struct store_load *load_from_job(struct executor_job *job)
{
    return (struct store_load *)((char *)job - offsetof(struct store_load, job));
}

static void load_run(struct executor_job *job)
{
    struct store_load *l = load_from_job(job);
    struct store_load_state *state = l->state;
    const struct store *s = l->store;
    l->err = ERR_OK;
    if (!state->is_open) {
        l->err = snapshot_reader_open(&state->reader, s->options.fs, state->name,
                                      s->identity.cluster_id, &l->errmsg);
        state->is_open = l->err == ERR_OK;
    }
    if (l->err == ERR_OK) {
        l->err = snapshot_reader_next(&state->reader, &state->pairs, &l->end, &l->errmsg);
    }
    if (l->err != ERR_OK) {
        state->pairs = (struct bytes){0};
    }
}

static void load_done(struct executor_job *job)
{
    struct store_load *l = load_from_job(job);
    l->store->snapshots.reads_running--;
    damage_on_snapshot_read(l->store, &l->state->file->info, l->err, &l->errmsg);
    l->done(l);
}

static void load_begin(struct store *s, struct store_load *load)
{
    struct store_load_state *state = NEW(struct store_load_state);
    state->file = load->incoming ? s->snapshots.receiver.complete : s->snapshots.current;
    ASSERT(state->file != NULL);
    /* Pin an incoming snapshot too, because it may be installed and replaced during the read. */
    state->file->pins++;
    snapshot_name(state->file->info.last, state->current_name);
    state->name = load->incoming ? SNAPSHOT_INCOMING : state->current_name;
    load->state = state;
    load->store = s;
    load->end = false;
    load->job = (struct executor_job){.run = load_run, .done = load_done};
}

void store_load(struct store *s, struct store_load *load)
{
    ASSERT(s->snapshots.enabled);
    if (load->state == NULL) {
        load_begin(s, load);
    }
    ASSERT(!load->end);
    load->state->pairs = (struct bytes){0};
    s->snapshots.reads_running++;
    executor_submit(s->options.disk, &load->job);
}

bool store_load_pair(struct store_load *load, struct bytes *key, struct bytes *value)
{
    enum err err = snapshot_pair_next(&load->state->pairs, key, value);
    ASSERT(err != ERR_CORRUPT); /* The reader validated every pair. */
    return err == ERR_OK;
}

void store_load_close(struct store_load *load)
{
    if (load->state == NULL) {
        return;
    }
    snapshot_reader_close(&load->state->reader);
    snapshots_release(load->store, load->state->file);
    free(load->state);
    load->state = NULL;
}
