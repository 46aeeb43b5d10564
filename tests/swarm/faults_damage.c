/* Damages the files of one host, whether its node is stopped, running or in the middle of a repair.
 * The node must then repair itself or refuse to start. The only exempt places are those of the
 * documented window: the watermark, and damage in place to the last writes. */
#include <stdio.h>
#include <string.h>

#include "base/min.h"
#include "node/core/context.h"
#include "store/identity.h"
#include "store/watermark.h"
#include "store/window.h"
#include "swarm/faults_internal.h"

enum { BLOCK_BYTES = 512 };

/* A uniform choice among the files that have been offered. */
struct choice {
    struct rng *rng;
    const char *dir;
    uint64_t count;
    char name[SIM_DISK_NAME_BYTES];
};

static void offer_file(void *arg, const char *name)
{
    struct choice *c = arg;
    if (rng_range(c->rng, 0, ++c->count) == 0) {
        snprintf(c->name, sizeof c->name, "%s/%s", c->dir, name);
    }
}

static struct choice choose_file(struct faults *f, struct sim_fs *disk)
{
    const struct fs_port *fs = sim_fs_port(disk);
    struct choice c = {.rng = &f->rng, .count = 1, .name = "identity"};
    c.dir = rng_chance(&f->rng, 0.5) ? "wal" : "snapshot";
    fs->v->list(fs->ctx, c.dir, offer_file, &c);
    if (rng_chance(&f->rng, 0.3)) {
        sim_disk_find(disk, "log", c.name);
    }
    return c;
}

/* Returns the offset of the last batch but one, which is durable and proves that the data before it
 * was synced. */
static uint64_t find_window(const struct fs_port *fs, const char *name)
{
    struct file_window v;
    struct segment_header header;
    const uint8_t *data = NULL;
    uint64_t previous_at = SEGMENT_HEADER_BYTES, last_at = previous_at, batch = 0;
    bool valid = window_open(&v, fs, name, FS_READ) == ERR_OK &&
                 window_peek(&v, 0, SEGMENT_HEADER_BYTES, &data) == ERR_OK && data != NULL &&
                 segment_header_decode(data, &header) == ERR_OK;
    struct segment_record r;
    for (uint64_t at = last_at;
         valid && window_record(&v, header.salt, at, &r, &valid) == ERR_OK && valid;
         at += record_bytes(r.body_bytes)) {
        if (r.batch > batch) {
            batch = r.batch;
            previous_at = last_at;
            last_at = at;
        }
    }
    window_close(&v);
    return previous_at;
}

/* The simulator can tear the watermark within a sector, which leaves it outdated. */
static bool is_in_watermark(const struct fs_port *fs, const char *name)
{
    struct store_identity identity;
    char marked[SEGMENT_NAME_BYTES] = "";
    if (identity_read(fs, &identity, NULL) == ERR_OK) {
        segment_name(watermark_read(fs, identity.uuid).sequence, marked);
    }
    identity_close(&identity);
    return strcmp(name, marked) == 0;
}

/* Returns the name of the damage. An injected disk error can keep it from taking effect. */
static const char *apply_damage(struct faults *f, struct sim_fs *disk, const char *name,
                                uint64_t at, uint64_t end)
{
    static const uint8_t zeros[BLOCK_BYTES];
    const struct fs_port *fs = sim_fs_port(disk);
    struct fs_file *file;
    if (rng_chance(&f->rng, 0.25) || fs->v->open(fs->ctx, name, FS_WRITE, &file) != ERR_OK) {
        sim_fs_flip(disk, name, at, (uint8_t)(1u << rng_range(&f->rng, 0, 8)));
        return "bit flip";
    }
    const struct bytes block = bytes_of(zeros, min_u64(BLOCK_BYTES, end - at));
    const char *kind;
    switch (rng_range(&f->rng, 0, 3)) {
    case 0:
        kind = "zeroed block";
        fs->v->write(file, at, &block, 1);
        break;
    case 1:
        kind = "truncation";
        fs->v->truncate(file, at);
        break;
    default:
        kind = "deletion";
        fs->v->remove(fs->ctx, name);
    }
    fs->v->sync(file);
    fs->v->close(file);
    return kind;
}

static void damage_file(struct faults *f, struct sim_fs *disk)
{
    const struct fs_port *fs = sim_fs_port(disk);
    const struct choice file = choose_file(f, disk);
    char newest[SIM_DISK_NAME_BYTES];
    sim_disk_find(disk, "log", newest);
    uint64_t end = sim_fs_written_bytes(disk, file.name);
    if (strcmp(file.name, newest) == 0) {
        end = is_in_watermark(fs, newest) ? min_u64(end, find_window(fs, newest)) : 0;
    }
    if (end == 0) {
        return;
    }
    /* Most of a small segment is its header. */
    const bool skips_header = end > SEGMENT_HEADER_BYTES && rng_chance(&f->rng, 0.8);
    const uint64_t at = rng_range(&f->rng, skips_header ? SEGMENT_HEADER_BYTES : 0, end);
    sim_fs_flip(disk, file.name, 0,
                0); /* Tells the invariants that this node may refuse to start. */
    const char *kind = apply_damage(f, disk, file.name, at, end);
    cluster_note(f->cluster, f->damaged_host, "fault: %s at byte %llu of %s", kind,
                 (unsigned long long)at, file.name);
    f->count[FAULT_DAMAGE]++;
}

static void ignore_reply(void *ctx, const struct node_reply *reply)
{
    (void)ctx;
    (void)reply;
}

void faults_request_scrub(struct sim_process *p)
{
    sim_process_call(p, bytes_of_string("scrub"), bytes_of_string("\x90"), ignore_reply, NULL);
}

static void on_damage(void *ctx, uint64_t arg)
{
    struct faults *f = ctx;
    if (!faults_round_is_current(f, arg)) {
        return;
    }
    struct sim_process *p = faults_host(f, arg);
    /* A crash would roll back the damage together with a running job. */
    const bool is_busy = sim_process_executor(p)->running != NULL;
    if (!is_busy) {
        const struct node *n = sim_process_node(p);
        f->damage_during_repair += n != NULL && node_is_repairing(n);
        damage_file(f, sim_process_disk(p));
        if (rng_chance(&f->rng, 0.7)) { /* Otherwise, a restart or another read finds the damage. */
            faults_request_scrub(p);
        }
    }
    if (is_busy || rng_chance(&f->rng, 0.5)) {
        faults_schedule(f, rng_range(&f->rng, 1, f->plan.unit_us / 2), on_damage, f->damaged_host);
    }
}

bool fault_damage(struct faults *f, uint32_t host)
{
    const struct node *n = sim_process_node(cluster_host(f->cluster, host));
    /* A cluster cannot bootstrap without all of its members. */
    if (f->damaged_host == CLUSTER_NO_HOST && cluster_members(f->cluster)->count >= 3 &&
        n != NULL && node_last_applied(n) > 0) {
        f->damaged_host = host;
    }
    if (f->damaged_host != CLUSTER_NO_HOST) {
        faults_schedule(f, 0, on_damage, f->damaged_host);
    }
    return false; /* damage_file() updates the counter. */
}
