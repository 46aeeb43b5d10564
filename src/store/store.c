/* Event loop side of the store: write queues and disk jobs. The disk thread accesses only the WAL
 * and the running job. */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "store/identity.h"
#include "store/store_internal.h"

/* After a batch of this size, the log counts as busy, and spares are not zero-filled. At that load,
 * zero-filling costs more than it saves. */
enum { BUSY_BYTES = 16 << 10 };
/* Number of segments by which the log may grow while a snapshot is being saved on a disk that is
 * low on space. */
enum { LOW_SPACE_SEGMENTS = 8 };

/* ---- lists of writes ------------------------------------------------------------------------ */

/* Appends a write, and takes references to its entries. The copy still points to the caller's array
 * of entries until list_link() is called. */
static void list_add(struct write_list *l, const struct wal_write *queued)
{
    const struct store_write *write = &queued->content;
    ARRAY_MAKE_ROOM(l->writes, l->count, l->capacity, 16);
    l->writes[l->count++] = *queued;
    size_t needed = l->entries_count + write->count;
    if (needed > l->entries_capacity) {
        l->entries_capacity = needed > 2 * l->entries_capacity ? needed : 2 * l->entries_capacity;
        l->entries = alloc_resize(l->entries, l->entries_capacity, sizeof *l->entries);
    }
    for (uint32_t i = 0; i < write->count; i++) {
        struct store_entry *to = &l->entries[l->entries_count++];
        to->term = write->entries[i].term;
        to->body = slice_ref(write->entries[i].body);
    }
}

/* Points each write at its entries, once the array can no longer be reallocated. */
static void list_link(struct write_list *l)
{
    size_t at = 0;
    for (size_t i = 0; i < l->count; i++) {
        struct store_write *write = &l->writes[i].content;
        write->entries = write->count > 0 ? l->entries + at : NULL;
        at += write->count;
    }
}

static void list_clear(struct write_list *l)
{
    for (size_t i = 0; i < l->entries_count; i++) {
        slice_close(&l->entries[i].body);
    }
    l->entries_count = 0;
    l->count = 0;
}

static void list_close(struct write_list *l)
{
    list_clear(l);
    free(l->writes);
    free(l->entries);
    *l = (struct write_list){0};
}

/* ---- Results of jobs ------------------------------------------------------------------------- */

void store_fail(struct store *s, enum err err, const struct errmsg *errmsg)
{
    if (s->status.failed) {
        return;
    }
    s->status.failed = true;
    log_error(s->options.log, "disk failure; no further writes will be acknowledged",
              log_text("err", err_name(err)), log_text("reason", errmsg->text));
    s->options.failed(s->options.ctx, err, errmsg);
    if (s->snapshots.install != NULL) {
        snapshot_install_done(s, ERR_IO, errmsg);
    }
}

/* Handles the failure of a log operation. Unless it is fatal, the next poll retries it. */
static void handle_error(struct store *s, const struct store_job_outcome *outcome)
{
    if (outcome->is_directory_lost) {
        /* Memory may hold the only copy of the state, so the process must keep running. */
        s->probe.error = outcome->errmsg;
    } else if (outcome->err == ERR_NO_SPACE) {
        store_set_full(s, true, outcome->errmsg.text);
    } else if (err_is_transient(outcome->err)) {
        log_warn(s->options.log, "transient disk error; retrying",
                 log_text("reason", outcome->errmsg.text));
    } else {
        store_fail(s, outcome->err, &outcome->errmsg);
    }
}

void store_set_full(struct store *s, bool full, const char *reason)
{
    if (full == s->status.full) {
        return;
    }
    s->status.full = full;
    if (full) {
        log_error(s->options.log, "disk is full; rejecting new entries",
                  log_text("reason", reason));
    } else {
        log_info(s->options.log, "disk space is available again");
    }
}

void store_summarize(struct wal *w, struct wal_summary *out)
{
    *out = (struct wal_summary){.segments = w->segments_count,
                                .spares = w->spares_count,
                                .log_bytes = wal_index_bytes(w),
                                .first_sequence = w->segments[0].header.sequence,
                                .condemned_index = wal_index_condemned(w),
                                .maintenance_needed = wal_maintenance_needed(w)};
}

void store_apply_summary(struct store *s, const struct wal_summary *wal)
{
    s->status.segments = wal->segments;
    s->status.spares = wal->spares;
    s->status.log_bytes = wal->log_bytes;
    s->maintenance_needed = wal->maintenance_needed;
    s->damage.in_log = wal->first_sequence <= s->damaged_sequence;
    s->damage.compact_index = wal->condemned_index;
}

/* ---- Starting jobs --------------------------------------------------------------------------- */

static bool is_maintenance_due(const struct store *s)
{
    /* The WAL learns of these requests only from the job, so maintenance_needed omits them. */
    const bool has_new_request = s->compaction.index > s->maintenance.compaction.index ||
                                 s->condemned_sequence > s->maintenance.condemned_sequence;
    const bool is_log_quiet = !s->batch.running && !s->busy;
    return has_new_request || s->maintenance_needed == WAL_MAINTENANCE_NOW ||
           (s->maintenance_needed == WAL_MAINTENANCE_LATER && is_log_quiet);
}

void store_start_maintenance(struct store *s)
{
    if (is_maintenance_due(s) && !s->maintenance.running && !s->status.failed) {
        s->maintenance.running = true;
        s->maintenance.compaction = s->compaction;
        s->maintenance.reserve_bytes = s->reserve_bytes;
        s->maintenance.condemned_sequence = s->condemned_sequence;
        executor_submit(s->options.disk, &s->maintenance.job);
    }
}

/* Starts the next batch if writes are queued and no batch is running. The job first completes its
 * own list, and then exchanges it for the waiting list, so that both keep their allocations. */
static void start_batch(struct store *s)
{
    struct batch_job *b = &s->batch;
    if (b->running || s->status.failed) {
        return;
    }
    struct write_list written = {0};
    bool all_written = b->next == b->list.count;
    if (all_written) {
        if (s->waiting.count == 0) {
            return;
        }
        written = b->list;
        b->list = s->waiting;
        b->next = 0;
        list_link(&b->list);
    }
    b->running = true;
    executor_submit(s->options.disk, &b->job);
    if (all_written) {
        list_clear(&written); /* Clean up after submitting to reduce latency. */
        s->waiting = written;
    }
}

/* ---- writing -------------------------------------------------------------------------------- */

/* If the next write restarts the log, durably renames the incoming snapshot, which must replace the
 * discarded entries. A retry of the batch does not repeat the rename. */
static enum err publish_before_restart(struct batch_job *b)
{
    const struct wal_write *next = &b->list.writes[b->next];
    if (next->restart.index == 0 || b->published) {
        return ERR_OK;
    }
    enum err err =
        snapshot_publish_incoming(b->store->options.fs, next->restart, &b->outcome.errmsg);
    b->published = err == ERR_OK;
    return err;
}

static void batch_run(struct executor_job *job)
{
    struct batch_job *b = (struct batch_job *)job;
    struct wal *w = &b->store->wal;
    b->done = 0;
    b->outcome.err = publish_before_restart(b);
    if (b->outcome.err == ERR_OK) {
        b->outcome.err = wal_append(w, b->list.writes + b->next, b->list.count - b->next, &b->done,
                                    &b->bytes, &b->outcome.errmsg);
    }
    store_detect_lost_directory(b->store, &b->outcome);
    store_summarize(w, &b->outcome.wal);
}

/* Returns the last write of the batch that came from store_write(), or NULL. A restart has no
 * sequence number, because it is not reported through options.durable. */
static const struct store_write *find_last_numbered(const struct batch_job *b)
{
    for (size_t i = b->next + b->done; i-- > b->next;) {
        if (b->list.writes[i].content.write_seq > 0) {
            return &b->list.writes[i].content;
        }
    }
    return NULL;
}

static void batch_done(struct executor_job *job)
{
    struct batch_job *b = (struct batch_job *)job;
    struct store *s = b->store;
    b->running = false;
    store_apply_summary(s, &b->outcome.wal);
    if (s->status.failed) {
        return;
    }
    if (b->outcome.err != ERR_OK) {
        handle_error(s, &b->outcome);
        return;
    }
    s->status.batches++;
    s->status.writes += b->done;
    s->status.bytes += b->bytes;
    s->status.queued_writes -= b->done;
    /* The position is copied now, because start_batch() may clear the list. */
    uint64_t seq = 0;
    struct store_pos last = {0};
    const struct store_write *write = find_last_numbered(b);
    if (write != NULL) {
        seq = write->write_seq;
        if (write->count > 0) {
            last.index = write->lo + write->count - 1;
            last.term = write->entries[write->count - 1].term;
        }
    }
    s->busy = b->bytes >= BUSY_BYTES;
    b->next += b->done;
    bool restarted = b->published; /* A restart is always alone in its batch. */
    b->published = false;
    start_batch(s); /* Keep the disk busy while the callback runs. */
    store_start_maintenance(s);
    if (restarted) {
        snapshot_install_done(s, ERR_OK, &b->outcome.errmsg);
    } else if (seq > 0) {
        s->options.durable(s->options.ctx, seq, last);
    }
}

static void queue_write(struct store *s, const struct wal_write *write)
{
    if (s->status.failed) {
        return;
    }
    list_add(&s->waiting, write);
    s->status.queued_writes++;
    s->has_corked_writes = s->corked;
    if (!s->corked) {
        start_batch(s);
    }
}

void store_write(struct store *s, const struct store_write *write)
{
    ASSERT(write->write_seq > s->last_seq);
    ASSERT(write->hard_state || write->truncate_from > 0 || write->count > 0);
    ASSERT(write->count == 0 || write->lo > 0);
    for (uint32_t i = 0; i < write->count; i++) {
        ASSERT(write->entries[i].body.size <= STORE_ENTRY_BYTES_MAX);
    }
    s->last_seq = write->write_seq;
    queue_write(s, &(struct wal_write){.content = *write});
}

void store_cork(struct store *s, bool on)
{
    s->corked = on;
    if (!on && s->has_corked_writes) {
        s->has_corked_writes = false;
        start_batch(s);
    }
}

bool store_accepts_entries(const struct store *s)
{
    return !s->status.full && store_probe_error(s) == NULL;
}

void store_reserve(struct store *s, uint64_t snapshot_bytes)
{
    s->reserve_bytes = snapshot_bytes;
}

bool store_is_space_low(const struct store *s)
{
    /* This is an early warning, so it leaves room for two snapshots and for the log to grow. */
    uint64_t wanted_bytes = 2 * s->reserve_bytes + LOW_SPACE_SEGMENTS * store_segment_bytes(s);
    return s->status.full || s->status.free_bytes < wanted_bytes;
}

uint64_t store_segment_bytes(const struct store *s)
{
    return s->wal.segment_bytes; /* Constant, so the event loop may read it. */
}

void store_compact(struct store *s, struct store_pos upto)
{
    if (upto.index <= s->queued_base_index) {
        return;
    }
    ASSERT(upto.term > 0);
    s->queued_base_index = upto.index;
    /* Bypass the write queue, which may be waiting for the space that this compaction frees. */
    s->compaction = upto;
    store_start_maintenance(s);
}

void store_install(struct store *s, struct store_install *install)
{
    const struct store_snapshot *incoming = store_incoming(s);
    ASSERT(incoming != NULL);
    ASSERT(s->snapshots.install == NULL);
    ASSERT(incoming->last.index > s->queued_base_index);
    s->queued_base_index = incoming->last.index;
    s->snapshots.install = install;
    if (s->status.failed) {
        executor_submit(s->options.disk, &s->snapshots.rejection.job);
        return;
    }
    queue_write(s, &(struct wal_write){.restart = incoming->last});
}

/* ---- Maintenance ----------------------------------------------------------------------------- */

static void maintenance_run(struct executor_job *job)
{
    struct maintenance_job *m = (struct maintenance_job *)job;
    struct wal *w = &m->store->wal;
    bool more; /* Unused, because the summary also tells how urgent the remaining work is. */
    w->compaction = m->compaction;
    w->reserve_bytes = m->reserve_bytes;
    w->condemned_sequence = m->condemned_sequence;
    m->outcome.err = wal_maintenance(w, &more, &m->outcome.errmsg);
    m->free_bytes = w->fs->v->free_bytes(w->fs->ctx);
    store_detect_lost_directory(m->store, &m->outcome);
    store_summarize(w, &m->outcome.wal);
}

static void maintenance_done(struct executor_job *job)
{
    struct maintenance_job *m = (struct maintenance_job *)job;
    struct store *s = m->store;
    m->running = false;
    store_apply_summary(s, &m->outcome.wal);
    s->status.free_bytes = m->free_bytes;
    if (m->outcome.err != ERR_OK) {
        handle_error(s, &m->outcome);
        return;
    }
    /* The disk counts as full for as long as the spare that is kept in reserve is missing. */
    if (s->status.spares > 0) {
        store_set_full(s, false, "");
    }
    start_batch(s); /* Retry a batch that ran out of space. */
    store_start_maintenance(s);
}

/* ---- identity ------------------------------------------------------------------------------- */

const struct store_identity *store_identity(const struct store *s)
{
    return &s->identity;
}

void store_load_vital_files(struct store *s)
{
    struct errmsg errmsg = {""};
    s->vital = NEW(struct vital_files);
    vital_files_init(s->vital, s->options.fs);
    damage_on_vital_read(s, vital_files_check(s->vital, s->options.fs, &errmsg), &errmsg);
}

enum err store_join(struct store *s, const struct store_identity *joined, struct errmsg *errmsg)
{
    ASSERT(s->identity.cluster_id == 0);
    ASSERT(joined->cluster_id != 0);
    struct store_identity updated = s->identity;
    updated.cluster_id = joined->cluster_id;
    updated.bootstrap = (struct buffer){0};
    buffer_add_bytes(&updated.bootstrap, buffer_bytes(&joined->bootstrap));
    updated.roster = (struct buffer){0};
    buffer_add_bytes(&updated.roster, buffer_bytes(&joined->roster));
    if (joined->cluster_name[0] != 0) {
        memcpy(updated.cluster_name, joined->cluster_name, sizeof updated.cluster_name);
    }
    if (joined->node_name[0] != 0) {
        memcpy(updated.node_name, joined->node_name, sizeof updated.node_name);
    }
    enum err err = identity_write(s->options.fs, &updated, errmsg);
    if (err != ERR_OK) {
        identity_close(&updated);
        return err;
    }
    identity_close(&s->identity);
    s->identity = updated;
    store_load_vital_files(s);
    return ERR_OK;
}

/* ---- reading -------------------------------------------------------------------------------- */

static struct store_read *read_from_job(struct executor_job *job)
{
    return (struct store_read *)((char *)job - offsetof(struct store_read, job));
}

static void read_run(struct executor_job *job)
{
    struct store_read *r = read_from_job(job);
    r->err =
        wal_read(&r->store->wal, r->lo, r->hi, r->bytes_max, &r->entries, &r->count, &r->errmsg);
    const bool has_failed = r->err != ERR_OK && r->err != ERR_NOT_FOUND;
    r->failed_sequence = has_failed ? wal_index_find(&r->store->wal, r->lo)->header.sequence : 0;
}

static void read_done(struct executor_job *job)
{
    struct store_read *r = read_from_job(job);
    r->store->reads_running--;
    damage_on_segment_read(r->store, r->failed_sequence, r->err, &r->errmsg);
    r->done(r);
}

void store_read(struct store *s, struct store_read *read)
{
    ASSERT(read->lo > 0);
    ASSERT(read->entries == NULL);
    read->store = s;
    read->job = (struct executor_job){.run = read_run, .done = read_done};
    s->reads_running++;
    executor_submit(s->options.disk, &read->job);
}

void store_read_close(struct store_read *read)
{
    for (uint32_t i = 0; i < read->count; i++) {
        slice_close(&read->entries[i].body);
    }
    free(read->entries);
    read->entries = NULL;
    read->count = 0;
}

/* ---- Polling and status ---------------------------------------------------------------------- */

void store_poll(struct store *s)
{
    if (s->status.full) {
        /* Only a successful maintenance step shows that space is available again. */
        s->maintenance_needed = WAL_MAINTENANCE_NOW;
    }
    store_start_maintenance(s);
    start_batch(s);
}

bool store_idle(const struct store *s)
{
    return s->waiting.count == 0 && s->batch.next == s->batch.list.count && !s->batch.running &&
           !s->maintenance.running && !s->status.probing && s->reads_running == 0 &&
           !s->scrub.running && !s->rewrite.running && snapshots_idle(s);
}

void store_status(const struct store *s, struct store_status *out)
{
    *out = s->status;
}

/* ---- Lifecycle ------------------------------------------------------------------------------- */

void store_init_jobs(struct store *s)
{
    s->batch.store = s;
    s->batch.job = (struct executor_job){.run = batch_run, .done = batch_done};
    s->maintenance.store = s;
    s->maintenance.job = (struct executor_job){.run = maintenance_run, .done = maintenance_done};
    snapshots_init(s);
}

void store_close_jobs(struct store *s)
{
    list_close(&s->waiting);
    list_close(&s->batch.list);
    snapshot_reader_close(&s->scrub.reader);
    snapshots_close(s);
}
