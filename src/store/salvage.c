#include "store/salvage.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "store/snapshot/format.h"
#include "store/wal.h"

struct store_pos salvage_last(const struct salvage *s)
{
    if (s->count == 0) {
        return s->snapshot;
    }
    return (struct store_pos){.index = s->snapshot.index + s->count,
                              .term = s->entries[s->count - 1].term};
}

/* Drops the entries with the index `from` and above. */
static void drop_entries(struct salvage *s, uint64_t from)
{
    while (s->count > 0 && s->snapshot.index + s->count >= from) {
        slice_close(&s->entries[--s->count].body);
    }
}

void salvage_close(struct salvage *s)
{
    drop_entries(s, 0);
    free(s->entries);
    *s = (struct salvage){0};
}

/* ---- Replaying records ----------------------------------------------------------------------- */

struct scan {
    const struct fs_port *fs;
    const uint8_t *uuid;
    struct watermark mark;
    struct salvage *found; /* The result so far. */
    /* End of the original log just before the next record, or {0, 0} if damage has hidden it. */
    struct store_pos end;
    enum err err; /* The first error, after which the remaining segments are skipped. */
    struct errmsg *errmsg;
};

/* Returns true if the original log is known to have ended, at this point of the replay, with the
 * last entry that has been salvaged. */
static bool is_in_step(const struct scan *scan)
{
    const struct store_pos last = salvage_last(scan->found);
    return scan->end.index == last.index && scan->end.term == last.term;
}

/* Returns true if the entry r is the successor of the last salvaged entry. A consecutive index does
 * not prove that, because damage can hide that the previous entries were replaced. */
static bool continues_log(const struct scan *scan, const struct segment_record *r)
{
    const struct store_pos last = salvage_last(scan->found);
    if (r->index != last.index + 1 || r->term < last.term) {
        return false;
    }
    /* If the record of the predecessor is lost, the predecessor is presumed to be the last entry of
     * the snapshot, because that entry is committed. */
    const bool follows_snapshot = scan->found->count == 0 && scan->end.index != last.index;
    /* A leader never replaces its own entries (§5.3), so an equal term is sufficient. */
    return follows_snapshot || r->term == last.term || is_in_step(scan);
}

/* Repeats a truncation whose record was lost, given an entry that was written after it. */
static void drop_conflicting_entries(struct salvage *s, struct store_pos entry)
{
    if (entry.index > s->snapshot.index && entry.index <= salvage_last(s).index &&
        s->entries[entry.index - s->snapshot.index - 1].term != entry.term) {
        drop_entries(s, entry.index);
    }
}

static void replay_entry(struct scan *scan, const struct segment_record *r, struct bytes body)
{
    struct salvage *s = scan->found;
    drop_conflicting_entries(s, (struct store_pos){.index = r->index, .term = r->term});
    if (continues_log(scan, r)) {
        ARRAY_MAKE_ROOM(s->entries, s->count, s->capacity, 1024);
        s->entries[s->count++] = (struct store_entry){.term = r->term, .body = slice_copy(body)};
    }
    scan->end = (struct store_pos){.index = r->index, .term = r->term};
    s->reached_index = r->index;
}

static void replay_record(struct scan *scan, const struct segment_record *r, struct bytes body)
{
    struct salvage *s = scan->found;
    s->term = max_u64(s->term, r->term);
    if (r->kind == RECORD_ENTRY) {
        replay_entry(scan, r, body);
    } else if (r->kind == RECORD_TRUNCATE) {
        const bool was_in_step = is_in_step(scan);
        drop_entries(s, r->index);
        scan->end = was_in_step ? salvage_last(s) : (struct store_pos){0};
        s->reached_index = r->index - 1;
    } else if (r->kind == RECORD_RESTART) {
        drop_entries(s, r->index);
        scan->end = (struct store_pos){.index = r->index, .term = r->term};
        s->reached_index = r->index;
    }
}

/* Replays every valid record, searching for the next one after damage. */
static void replay_segment(struct scan *scan, struct bytes file, uint64_t salt)
{
    uint64_t batch = 0, at = SEGMENT_HEADER_BYTES, valid_end = at;
    while (at + RECORD_HEADER_BYTES <= file.size) {
        const uint8_t *body = file.data + at + RECORD_HEADER_BYTES;
        struct segment_record r;
        /* A record of an earlier batch is the remnant of a torn write. */
        if (!record_decode(salt, file.data + at, &r) || r.batch < batch ||
            record_bytes(r.body_bytes) > file.size - at || !record_body_matches(salt, &r, body)) {
            at += RECORD_ALIGNMENT;
            continue;
        }
        /* If the skipped bytes have room for a truncation and an entry, the end of the log may have
         * been replaced there. */
        if (at - valid_end >= 2 * record_bytes(0)) {
            scan->end = (struct store_pos){0};
        }
        replay_record(scan, &r, bytes_of(body, r.body_bytes));
        batch = r.batch;
        at += record_bytes(r.body_bytes);
        valid_end = at;
    }
}

/* ---- Reading segments ------------------------------------------------------------------------ */

/* Reads up to bytes_max of a segment one page at a time, and leaves unreadable pages zero. */
static enum err read_pages(const struct fs_port *fs, uint64_t sequence, size_t bytes_max,
                           struct buffer *out)
{
    char name[SEGMENT_NAME_BYTES];
    struct fs_file *file;
    uint64_t size_bytes = 0;
    segment_name(sequence, name);
    enum err err = fs->v->open(fs->ctx, name, FS_READ, &file);
    if (err != ERR_OK) {
        return err;
    }
    err = fs->v->size(file, &size_bytes);
    while (err == ERR_OK && out->size < min_u64(size_bytes, bytes_max)) {
        uint8_t page[SEGMENT_HEADER_BYTES] = {0};
        size_t got;
        (void)fs->v->read(file, out->size, page, sizeof page, &got);
        buffer_add(out, page, sizeof page);
    }
    fs->v->close(file);
    return err;
}

static bool read_header(const struct scan *scan, uint64_t sequence, struct segment_header *out)
{
    struct buffer page = {0};
    bool is_valid = read_pages(scan->fs, sequence, SEGMENT_HEADER_BYTES, &page) == ERR_OK &&
                    page.size > 0 && segment_header_decode(page.data, out) == ERR_OK &&
                    out->sequence == sequence &&
                    memcmp(out->uuid, scan->uuid, STORE_UUID_BYTES) == 0;
    buffer_close(&page);
    return is_valid;
}

/* Returns the header of a segment. If it is damaged, returns only the salt, which the header of the
 * next segment repeats. Without that header, the watermark's salt is tried, which is correct for
 * the newest segment. The salt is 0 if it is unknown. */
static struct segment_header find_header(const struct scan *scan, uint64_t sequence)
{
    struct segment_header header;
    if (read_header(scan, sequence, &header)) {
        return header;
    }
    const bool has_successor = read_header(scan, sequence + 1, &header);
    return (struct segment_header){.salt = has_successor ? header.previous_salt : scan->mark.salt};
}

/* Replays a file of the directory wal if it is a segment. The files are listed in ascending
 * order. */
static void scan_segment(void *arg, const char *name)
{
    struct scan *scan = arg;
    struct salvage *s = scan->found;
    uint64_t sequence;
    if (scan->err != ERR_OK || segment_name_parse(name, &sequence) != NAME_SEGMENT) {
        return;
    }
    const struct segment_header header = find_header(scan, sequence);
    scan->end = header.last;
    s->sequence = max_u64(s->sequence, sequence);
    s->term = max_u64(s->term, header.term);
    s->reached_index = max_u64(s->reached_index, header.last.index);
    struct buffer file = {0};
    scan->err = read_pages(scan->fs, sequence, UINT32_MAX, &file);
    if (scan->err != ERR_OK) {
        err_format(scan->errmsg, scan->err, "cannot open %s/wal/%s; check its permissions",
                   scan->fs->v->path(scan->fs->ctx), name);
    } else if (header.salt != 0) {
        /* An unknown salt is not tried as 0, because a client could have stored data that looks
         * like records with that salt. */
        replay_segment(scan, buffer_bytes(&file), header.salt);
    }
    buffer_close(&file);
}

enum err salvage_read(const struct fs_port *fs, const uint8_t uuid[STORE_UUID_BYTES],
                      struct store_pos snapshot, struct salvage *out, struct errmsg *errmsg)
{
    struct scan scan = {
        .fs = fs, .uuid = uuid, .mark = watermark_read(fs, uuid), .found = out, .errmsg = errmsg};
    *out = (struct salvage){
        .snapshot = snapshot, .term = snapshot.term, .sequence = scan.mark.sequence};
    enum err err = fs->v->list(fs->ctx, "wal", scan_segment, &scan);
    if (err != ERR_OK && err != ERR_NOT_FOUND) {
        return err_format(errmsg, err, "cannot list %s/wal; check the disk", fs->v->path(fs->ctx));
    }
    out->reached_index = max_u64(out->reached_index, scan.mark.last_index);
    out->committed = scan.mark.committed;
    out->term = max_u64(out->term, out->committed.term);
    /* A committed entry has replaced any other at its index, even if its own record is lost. */
    drop_conflicting_entries(out, out->committed);
    return scan.err;
}

/* ---- Writing the new log --------------------------------------------------------------------- */

static enum err write_log(const struct salvage *s, struct wal *w, struct errmsg *errmsg)
{
    w->first_sequence = s->sequence + 1;
    w->term = s->term;
    w->committed = s->committed; /* A repeated salvage must drop the same entries. */
    w->base = w->last = s->snapshot;
    /* A write cannot span segments, so each entry is a separate write. The extra element avoids an
     * empty allocation. */
    struct wal_write *writes = alloc_zeroed(s->count + 1, sizeof *writes);
    for (size_t i = 0; i < s->count; i++) {
        writes[i].content = (struct store_write){
            .lo = s->snapshot.index + 1 + i, .count = 1, .entries = &s->entries[i]};
    }
    enum err err = wal_rotate(w, 0, errmsg);
    for (size_t at = 0, done = 0; err == ERR_OK && at < s->count; at += done) {
        uint64_t bytes;
        err = wal_append(w, writes + at, s->count - at, &done, &bytes, errmsg);
    }
    free(writes);
    return err;
}

struct rename {
    char from[SNAPSHOT_NAME_BYTES], to[SNAPSHOT_NAME_BYTES];
};

/* The files of one directory that are to be set aside. */
struct renames {
    const struct salvage *salvage;
    struct rename *names;
    size_t count, capacity;
};

/* Selects a segment of the old log, or a snapshot that is newer than the salvaged snapshot. */
static void select_replaced_file(void *arg, const char *name)
{
    struct renames *r = arg;
    uint64_t sequence;
    struct store_pos last;
    ARRAY_MAKE_ROOM(r->names, r->count, r->capacity, 16);
    if (segment_name_parse(name, &sequence) == NAME_SEGMENT && sequence <= r->salvage->sequence) {
        segment_name(sequence, r->names[r->count].from);
        segment_corrupt_name(sequence, r->names[r->count++].to);
    } else if (snapshot_name_parse(name, &last) == SNAPSHOT_NAME &&
               last.index > r->salvage->snapshot.index) {
        snapshot_name(last, r->names[r->count].from);
        snapshot_corrupt_name(last, r->names[r->count++].to);
    }
}

/* Durably gives the suffix ".corrupt" to the replaced files in dir. */
static enum err set_aside(const struct salvage *s, const struct fs_port *fs, const char *dir,
                          struct errmsg *errmsg)
{
    struct renames r = {.salvage = s};
    enum err err = fs->v->list(fs->ctx, dir, select_replaced_file, &r);
    for (size_t i = 0; err == ERR_OK && i < r.count; i++) {
        err = fs->v->rename(fs->ctx, r.names[i].from, r.names[i].to);
    }
    free(r.names);
    if (err == ERR_OK) {
        err = fs->v->sync_dir(fs->ctx, dir);
    }
    if (err != ERR_OK) {
        err_format(errmsg, err, "cannot rename the damaged files in %s/%s: %s",
                   fs->v->path(fs->ctx), dir, err_message(err));
    }
    return err;
}

enum err salvage_write(const struct salvage *s, const struct store_options *options,
                       const uint8_t uuid[STORE_UUID_BYTES], struct errmsg *errmsg)
{
    const struct fs_port *fs = options->fs;
    enum err err = fs->v->make_dir(fs->ctx, "wal");
    if (err == ERR_OK) {
        err = fs->v->make_dir(fs->ctx, "snapshot");
    }
    if (err != ERR_OK) {
        return err_format(errmsg, err, "cannot write to %s: %s", fs->v->path(fs->ctx),
                          err_message(err));
    }
    struct wal w;
    wal_init(&w, options, uuid);
    /* The new log is complete before an old segment is renamed. It does not continue the old
     * segments, so the directory remains corrupt until the last of them is gone. */
    err = write_log(s, &w, errmsg);
    wal_close(&w);
    if (err != ERR_OK) {
        return err;
    }
    err = set_aside(s, fs, "snapshot", errmsg);
    if (err != ERR_OK) {
        return err;
    }
    return set_aside(s, fs, "wal", errmsg);
}
