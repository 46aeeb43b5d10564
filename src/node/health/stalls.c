#include "node/health/stalls.h"

#include "base/min.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/writer.h"

/* A healthy link can be silent for one sample, because the peers report at the same interval. */
enum { SAMPLES_MIN = 2 };

static const char *const kind_names[STALL_KINDS] = {
    [STALL_PAUSE] = "pause",     [STALL_NETWORK] = "network", [STALL_DISK] = "disk",
    [STALL_SCRIPTS] = "scripts", [STALL_COMMIT] = "commit",   [STALL_ELECTION] = "election",
};

void stalls_detect_pause(struct node *n, uint64_t now_us)
{
    struct stalls *s = &n->stalls;
    const struct raft_options *o = &n->options.raft;
    if (s->due_us != 0 && now_us > s->due_us + o->election_min_us / 2) {
        s->latest[STALL_PAUSE] =
            (struct stall_record){.duration_us = now_us - s->ran_us, .seen_us = now_us};
    }
    /* Even an idle node calls this function again, for its next heartbeat or health sample. */
    uint64_t period_us = node_is_leader(n) ? o->heartbeat_us : silence_sample_us(n);
    s->ran_us = now_us;
    s->due_us = n->started ? now_us + period_us : 0;
}

static void record_sample(struct node *n, enum stall_kind kind, uint64_t duration_us)
{
    if (duration_us >= SAMPLES_MIN * silence_sample_us(n)) {
        n->stalls.latest[kind] =
            (struct stall_record){.duration_us = duration_us, .seen_us = node_now(n)};
    }
}

void stalls_sample(struct node *n)
{
    stalls_detect_pause(n, node_now(n));
    record_sample(n, STALL_NETWORK, health_majority_silence_us(n));
    record_sample(n, STALL_DISK, max_u64(health_disk_stall_us(n), disk_stall_write_time_us(n)));
    record_sample(n, STALL_SCRIPTS, n->health.scripts.duration_us);
    record_sample(n, STALL_COMMIT, n->health.commit.duration_us);
    record_sample(n, STALL_ELECTION, n->health.election.duration_us);
}

void stalls_write(struct node *n, struct buffer *out)
{
    uint64_t now_us = node_now(n);
    stalls_detect_pause(n, now_us); /* After a pause, a request can precede the timers. */
    write_map(out, 2);
    write_u64_field(out, "leader_lease_ms", raft_effective_lease_us(&n->options.raft) / 1000);
    write_text(out, "latest");
    write_map(out, STALL_KINDS);
    for (size_t kind = 0; kind < STALL_KINDS; kind++) {
        const struct stall_record *stall = &n->stalls.latest[kind];
        write_text(out, kind_names[kind]);
        write_map(out, 2);
        write_u64_field(out, "duration_ms", stall->duration_us / 1000);
        write_u64_field(out, "age_ms", (now_us - stall->seen_us) / 1000);
    }
}
