#include "store/inspect.h"

#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "store/snapshot/reader.h"
#include "store/wal.h"

struct inspection {
    const struct fs_port *fs;
    struct wal wal;
    struct inspected found;
};

/* ---- the log -------------------------------------------------------------------------------- */

/* Physical position in the log. */
struct wal_position {
    uint64_t sequence, offset;
};

static struct wal_position scan_end(struct wal *w)
{
    if (w->segments_count == 0) {
        return (struct wal_position){0};
    }
    const struct wal_segment *s = wal_active(w);
    return (struct wal_position){.sequence = s->header.sequence, .offset = s->end_bytes};
}

/* Scans the log from the beginning, and replaces the result of any earlier scan. */
static void scan_log(struct inspection *i)
{
    const struct store_options options = {.fs = i->fs};
    struct inspected *found = &i->found;
    struct wal_torn torn;
    wal_close(&i->wal);
    wal_init(&i->wal, &options, found->identity.uuid);
    found->corruption = wal_examine(&i->wal, &torn, &found->errmsg);
    found->torn = found->corruption == ERR_OK && torn.found;
    found->torn_offset = torn.offset;
    segment_name(torn.sequence, found->torn_file);
}

/* Scans the log of a running node, whose writes and removals can resemble corruption. Real
 * corruption does not move, so it is reported only if two scans in a row stop at the same place. */
static void scan_live_log(struct inspection *i)
{
    enum { ATTEMPTS = 50 };
    struct wal_position before = {0};
    for (int attempt = 0; attempt < ATTEMPTS; attempt++) {
        scan_log(i);
        struct wal_position now = scan_end(&i->wal);
        bool is_stable =
            attempt > 0 && now.sequence == before.sequence && now.offset == before.offset;
        if (i->found.corruption == ERR_OK || is_stable) {
            return;
        }
        before = now;
    }
    i->found.corruption = ERR_OK; /* The position kept moving, so the log is being written. */
}

static void fill_summary(struct inspection *i)
{
    const struct wal *w = &i->wal;
    struct inspected *found = &i->found;
    found->term = w->term;
    found->vote = w->vote;
    found->base = w->base;
    found->last = w->last;
    found->segments_count = w->segments_count;
    uint64_t first = wal_index_first(w);
    found->first = first > w->base.index ? first : w->base.index + 1;
}

enum err inspect_open(const struct fs_port *fs, bool running, struct inspection **out,
                      struct errmsg *errmsg)
{
    struct inspection *i = NEW(struct inspection);
    i->fs = fs;
    enum err err = identity_read(fs, &i->found.identity, errmsg);
    if (err == ERR_NOT_FOUND) {
        err_format(errmsg, err, "%s is not a data directory: the identity file is missing",
                   fs->v->path(fs->ctx));
    }
    if (err != ERR_OK) {
        inspect_close(i);
        return err;
    }
    if (running) {
        scan_live_log(i);
    } else {
        scan_log(i);
    }
    fill_summary(i);
    *out = i;
    return ERR_OK;
}

void inspect_close(struct inspection *i)
{
    if (i != NULL) {
        wal_close(&i->wal);
        identity_close(&i->found.identity);
        free(i);
    }
}

const struct inspected *inspect_summary(const struct inspection *i)
{
    return &i->found;
}

void inspect_segment(const struct inspection *i, size_t number, struct inspected_segment *out)
{
    const struct wal_segment *s = &i->wal.segments[number];
    *out = (struct inspected_segment){.first_index = s->first_index,
                                      .count = s->count,
                                      .file_bytes = s->size_bytes,
                                      .end_bytes = s->end_bytes};
    segment_name(s->header.sequence, out->file);
}

/* ---- entries -------------------------------------------------------------------------------- */

static void emit_entry(const struct inspection *i, uint64_t index, const struct store_entry *entry,
                       void (*each)(void *ctx, const struct inspected_entry *entry), void *ctx)
{
    const struct wal_segment *s = wal_index_find(&i->wal, index);
    struct inspected_entry given = {.index = index,
                                    .term = entry->term,
                                    .body = slice_bytes(entry->body),
                                    .offset = s->offsets[index - s->first_index]};
    segment_name(s->header.sequence, given.file);
    each(ctx, &given);
}

enum err inspect_entries(const struct inspection *i, uint64_t lo, uint64_t hi,
                         void (*each)(void *ctx, const struct inspected_entry *entry), void *ctx,
                         struct errmsg *errmsg)
{
    enum { READ_BYTES_MAX = 1 << 20 };
    const struct inspected *found = &i->found;
    lo = lo < found->first ? found->first : lo;
    hi = hi > found->last.index + 1 ? found->last.index + 1 : hi;
    while (lo < hi) {
        struct store_read part = {0};
        enum err err =
            wal_read(&i->wal, lo, hi, READ_BYTES_MAX, &part.entries, &part.count, errmsg);
        if (err != ERR_OK) {
            return err;
        }
        for (uint32_t at = 0; at < part.count; at++) {
            emit_entry(i, lo++, &part.entries[at], each, ctx);
        }
        store_read_close(&part);
    }
    return ERR_OK;
}

/* ---- snapshots ------------------------------------------------------------------------------ */

/* The snapshot files in a directory, each identified by its last entry. */
struct names {
    struct store_pos *last;
    size_t count;
};

static void collect_name(void *arg, const char *name)
{
    struct names *n = arg;
    struct store_pos last;
    if (snapshot_name_parse(name, &last) == SNAPSHOT_NAME) {
        n->last = alloc_resize(n->last, n->count + 1, sizeof *n->last);
        n->last[n->count++] = last;
    }
}

static enum err read_header(struct snapshot_reader *r, const struct inspection *i, const char *name,
                            struct store_snapshot *info, struct errmsg *errmsg)
{
    enum err err = snapshot_reader_open(r, i->fs, name, i->found.identity.cluster_id, errmsg);
    if (err == ERR_OK) {
        snapshot_reader_describe(r, info);
    }
    return err;
}

enum err inspect_snapshots(const struct inspection *i, bool verify,
                           void (*each)(void *ctx, const struct inspected_snapshot *snapshot),
                           void *ctx, struct errmsg *errmsg)
{
    struct names names = {0};
    enum err err = i->fs->v->list(i->fs->ctx, "snapshot", collect_name, &names);
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        err_format(errmsg, err, "cannot list %s/snapshot", i->fs->v->path(i->fs->ctx));
    }
    for (size_t at = 0; at < names.count; at++) {
        struct snapshot_reader r;
        struct inspected_snapshot s = {.info.last = names.last[at]};
        snapshot_name(names.last[at], s.file);
        s.corruption =
            verify ? snapshot_reader_verify(&r, i->fs, names.last[at], i->found.identity.cluster_id,
                                            &s.info, &s.errmsg)
                   : read_header(&r, i, s.file, &s.info, &s.errmsg);
        if (s.corruption != ERR_NOT_FOUND) { /* Skip files removed by a running node. */
            each(ctx, &s);
        }
        snapshot_reader_close(&r);
    }
    free(names.last);
    return err == ERR_NOT_FOUND ? ERR_OK : err;
}
