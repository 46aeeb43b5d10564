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

static enum err count_pair(void *ctx, struct bytes key, struct bytes value)
{
    (void)value;
    struct tally *t = ctx;
    size_t size = t->kv_prefix.size; /* The prefix alone is the key of the table itself. */
    t->keys +=
        key.size > size && bytes_equal(bytes_of(key.data, size), buffer_bytes(&t->kv_prefix));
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
