#include "backup/backup.h"

#include "machine/kv.h"
#include "node/apply/snapshots.h"
#include "store/snapshot/reader.h"

static enum err fill_info(const struct snapshot_reader *r, struct backup_info *out,
                          struct errmsg *errmsg)
{
    struct store_snapshot snapshot;
    struct snapshot_meta meta;
    snapshot_reader_describe(r, &snapshot);
    enum err err = snapshot_meta_decode(snapshot.meta, &meta);
    if (err != ERR_OK) {
        return err_format(errmsg, err,
                          "cannot decode the metadata of %s/%s (%s); use the version that wrote it",
                          r->path, r->name, err_message(err));
    }
    *out = (struct backup_info){.cluster_id = r->header.cluster_id,
                                .last = snapshot.last,
                                .wall_ms = meta.wall_ms,
                                .bytes = snapshot.bytes,
                                .members = meta.members};
    return ERR_OK;
}

struct tally {
    struct buffer kv_prefix;
    uint64_t keys;
};

/* Returns true if a state key belongs to an entry of the key-value store. The prefix alone is the
 * key of the table that contains the entries. */
static bool is_kv_record(struct bytes key, const struct buffer *kv_prefix)
{
    return key.size > kv_prefix->size &&
           bytes_equal(bytes_of(key.data, kv_prefix->size), buffer_bytes(kv_prefix));
}

static enum err count_pair(void *ctx, struct bytes key, struct bytes value)
{
    (void)value;
    struct tally *t = ctx;
    if (is_kv_record(key, &t->kv_prefix)) {
        t->keys++;
    }
    return ERR_OK;
}

static enum err read_backup(const struct fs_port *fs, const char *name, bool verify,
                            struct backup_info *out, struct errmsg *errmsg)
{
    struct snapshot_reader r;
    enum err err = snapshot_reader_open(&r, fs, name, SNAPSHOT_ANY_CLUSTER, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    struct tally tally = {0};
    machine_kv_prefix(&tally.kv_prefix);
    err = verify ? snapshot_reader_check(&r, count_pair, &tally, errmsg) : ERR_OK;
    if (err == ERR_OK) {
        err = fill_info(&r, out, errmsg);
        out->keys = tally.keys;
    }
    buffer_close(&tally.kv_prefix);
    snapshot_reader_close(&r);
    return err;
}

enum err backup_read_header(const struct fs_port *fs, const char *name, struct backup_info *out,
                            struct errmsg *errmsg)
{
    return read_backup(fs, name, false, out, errmsg);
}

enum err backup_check(const struct fs_port *fs, const char *name, struct backup_info *out,
                      struct errmsg *errmsg)
{
    return read_backup(fs, name, true, out, errmsg);
}

struct key_visitor {
    struct buffer kv_prefix, scratch;
    backup_key_fn *visit;
    void *ctx;
};

static enum err visit_pair(void *ctx, struct bytes key, struct bytes value)
{
    struct key_visitor *v = ctx;
    struct kv_record record;
    if (!is_kv_record(key, &v->kv_prefix)) {
        return ERR_OK;
    }
    if (!machine_kv_read_record(value, &record)) {
        return ERR_CORRUPT;
    }
    if (!machine_kv_is_temporary(&record)) {
        v->visit(v->ctx, machine_kv_key(key, v->kv_prefix.size, &v->scratch), record.value);
    }
    return ERR_OK;
}

enum err backup_each_key(const struct fs_port *fs, const char *name, backup_key_fn *visit,
                         void *ctx, struct errmsg *errmsg)
{
    struct snapshot_reader r;
    enum err err = snapshot_reader_open(&r, fs, name, SNAPSHOT_ANY_CLUSTER, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    struct key_visitor v = {.visit = visit, .ctx = ctx};
    machine_kv_prefix(&v.kv_prefix);
    err = snapshot_reader_check(&r, visit_pair, &v, errmsg);
    buffer_close(&v.scratch);
    buffer_close(&v.kv_prefix);
    snapshot_reader_close(&r);
    return err;
}
