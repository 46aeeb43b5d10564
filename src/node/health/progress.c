/* Measures and reports stalls of the disk, the log and the script thread; see health.h. */
#include <inttypes.h>

#include "base/min.h"
#include "node/node_internal.h"

enum {
    STALL_US_MAX = 7000000, /* Tolerates the stalls of up to 5 s that occur on network storage. */
    LEADERLESS_US_MIN = 2000000,
    SAMPLES_PER_PROBE = 4,
    LOW_SPACE_BYTES_MAX = 1 << 30, /* A tenth of a large disk is far more than a node needs. */
    LOW_INODES = 1000,
};

/* Records a sample. The stall continues if work is still pending at the same position. */
static void update_stall(const struct node *n, struct stall *s, bool waiting, uint64_t position)
{
    bool continues = waiting && s->waiting && position == s->position;
    *s = (struct stall){.waiting = waiting,
                        .position = position,
                        .duration_us = continues ? s->duration_us + silence_sample_us(n) : 0};
}

struct backlog {
    raft_index done;      /* Last entry that has been processed. */
    raft_index available; /* Last entry that can be processed. */
};

/* Tracks one entry until it has been processed, so that slow progress through a growing backlog
 * also counts as a stall. */
static void update_backlog(const struct node *n, struct stall *s, struct backlog b)
{
    bool is_pending = b.done < s->position;
    /* The minimum covers a tracked entry that is no longer available, as after a truncation. */
    raft_index awaited = is_pending ? min_u64(s->position, b.available) : b.available;
    update_stall(n, s, b.done < awaited, awaited);
}

void health_advance_watermark(struct node *n, uint64_t now_us)
{
    if (now_us < n->health.watermark_us) {
        return;
    }
    n->health.watermark_us = now_us + HEALTH_WATERMARK_INTERVAL_US;
    const struct store_commit commit = node_durable_commit(n);
    if (!store_has_synced_commit(n->store, commit.entry.index)) {
        store_probe(n->store, commit);
    }
}

static void sample_disk(struct node *n)
{
    struct health *h = &n->health;
    if (h->samples % SAMPLES_PER_PROBE == 0) {
        store_probe(n->store, node_durable_commit(n));
        h->watermark_us = node_now(n) + HEALTH_WATERMARK_INTERVAL_US;
    }
    struct store_status disk;
    store_status(n->store, &disk);
    update_stall(n, &h->write, disk.queued_writes > 0 && !disk.full, disk.batches);
    /* A completed batch of writes also shows that the disk works. */
    update_stall(n, &h->probe, disk.probing, disk.probes + disk.batches);
    if (!disk.full) { /* A full disk is polled by disk_full_tick(). */
        store_poll(n->store);
    }
}

static void sample_log(struct node *n)
{
    struct health *h = &n->health;
    raft_id leader = raft_leader(n->raft);
    /* A follower that cannot append entries does not advance its own commit index. */
    const struct peer_link *link = peers_find(n, leader);
    raft_index committed = max_u64(n->commit_index, link != NULL ? link->health.commit_index : 0);
    /* Without a leader, no commit is expected, and the election stall applies instead. */
    raft_index last = leader != 0 ? node_last_pos(n).index : 0;
    update_backlog(n, &h->commit, (struct backlog){.done = committed, .available = last});
    update_backlog(n, &h->apply,
                   (struct backlog){.done = n->apply.last_applied, .available = committed});
    update_stall(n, &h->election, leader == 0, n->hook_events.leaders_found);
}

void health_sample_progress(struct node *n)
{
    sample_disk(n);
    sample_log(n);
    uint64_t run = n->scripts != NULL ? script_host_current_run(n->scripts) : 0;
    update_stall(n, &n->health.scripts, run != 0, run);
}

uint64_t health_disk_stall_us(const struct node *n)
{
    return max_u64(n->health.write.duration_us, n->health.probe.duration_us);
}

bool health_is_disk_failing(const struct node *n)
{
    return health_disk_stall_us(n) >= STALL_US_MAX || store_probe_error(n->store) != NULL;
}

/* The entry may have been applied since the last sample. A stuck node is a separate problem. */
static bool is_apply_stalled(const struct node *n)
{
    const struct stall *s = &n->health.apply;
    return s->duration_us >= STALL_US_MAX && n->apply.last_applied < s->position &&
           n->stuck.at == 0;
}

/* An election that is in progress does not count until it has lasted for a grace period. */
static bool has_lost_leader(struct node *n)
{
    if (raft_leader(n->raft) != 0) {
        return !health_has_leader(n);
    }
    uint64_t grace_us = max_u64(LEADERLESS_US_MIN, 2 * n->options.raft.election_max_us);
    const struct stall *election = &n->health.election;
    /* A leader that has come and gone since the last sample makes this a new election. */
    bool is_same_election = election->position == n->hook_events.leaders_found;
    return election->duration_us >= grace_us && is_same_election;
}

const char *health_stale_reason(struct node *n)
{
    if (has_lost_leader(n)) {
        return "cannot wait for changes: this node has no leader; use another node";
    }
    if (is_apply_stalled(n) || n->stuck.at != 0) {
        return "cannot wait for changes: this node has fallen behind the leader; use another node";
    }
    return NULL;
}

static bool is_disk_low(const struct node *n, const struct store_status *disk)
{
    uint64_t wanted_bytes = min_u64(disk->capacity_bytes / 10, LOW_SPACE_BYTES_MAX);
    /* Without a margin, each compaction near the threshold would resolve the problem briefly. */
    if (problems_find(&n->health.problems, PROBLEM_DISK_LOW, "") != NULL) {
        wanted_bytes += wanted_bytes / 4;
    }
    return disk->free_bytes < wanted_bytes || store_is_space_low(n->store);
}

void health_check_disk(struct node *n, struct problems *out)
{
    if (store_probe_error(n->store) != NULL) {
        problems_add(out, PROBLEM_DISK_UNWRITABLE, "", "%s", store_probe_error(n->store));
    }
    struct store_status disk;
    store_status(n->store, &disk);
    if (disk.full) {
        problems_add(out, PROBLEM_DISK_FULL, "",
                     "disk is full; the node rejects commands and avoids leadership");
    } else if (is_disk_low(n, &disk)) {
        problems_add(out, PROBLEM_DISK_LOW, "", "disk is nearly full: %" PRIu64 " MiB are free",
                     disk.free_bytes >> 20);
    }
    bool has_inode_count = disk.probes > 0;
    if (!disk.full && has_inode_count && disk.free_inodes < LOW_INODES) {
        problem_set_remedy(
            problems_add(out, PROBLEM_DISK_LOW, "inodes",
                         "disk is nearly out of inodes: %" PRIu64 " are free", disk.free_inodes),
            "Delete files on the file system of the data directory; see du --inodes");
    }
    if (health_disk_stall_us(n) >= STALL_US_MAX) {
        problems_add(out, PROBLEM_DISK_STALLED, "",
                     "disk has not completed a write for %" PRIu64 " s",
                     health_disk_stall_us(n) / 1000000);
    }
}

void health_check_log(struct node *n, struct problems *out)
{
    const struct stall *commit = &n->health.commit, *apply = &n->health.apply;
    if (commit->duration_us >= STALL_US_MAX && n->commit_index < commit->position) {
        problems_add(out, PROBLEM_COMMIT_STALLED, "",
                     "entry %" PRIu64 " has not been committed after %" PRIu64 " s",
                     commit->position, commit->duration_us / 1000000);
    }
    if (is_apply_stalled(n)) {
        problems_add(out, PROBLEM_APPLY_STALLED, "",
                     "committed entry %" PRIu64 " has not been applied after %" PRIu64 " s",
                     apply->position, apply->duration_us / 1000000);
    }
    if (raft_leader(n->raft) != 0 && !node_has_caught_up(n)) {
        problems_add(out, PROBLEM_CATCHING_UP, "", "node is catching up after startup");
    }
    if (catch_up_is_age_unknown(n)) {
        struct problem *p = problems_add(
            out, PROBLEM_STORAGE_DAMAGED, "watermark",
            "%s/watermark was damaged or missing, so the node's state may lack recent changes, and "
            "it accepts no token until it has caught up with a leader",
            n->ports.fs->v->path(n->ports.fs->ctx));
        p->severity = SEVERITY_WARNING;
        problem_set_remedy(p, "Start the other nodes, and check this disk. Until then, run "
                              "commands as root on this host, where they need no token");
    }
}

void health_check_scripts(struct node *n, struct problems *out)
{
    uint64_t blocked_us = n->health.scripts.duration_us;
    if (n->scripts != NULL && blocked_us >= STALL_US_MAX) {
        char app[SCRIPT_NAME_MAX];
        script_host_running_app(n->scripts, app);
        problems_add(out, PROBLEM_SCRIPTS_BLOCKED, "",
                     "script thread has been blocked for %" PRIu64 " s%s%s", blocked_us / 1000000,
                     app[0] != 0 ? " by app " : "", app);
    }
}
