#include "node/apply/repair.h"

#include "base/min.h"
#include "node/node_internal.h"

#define MINUTE_US UINT64_C(60000000)
#define HOUR_US   (60 * MINUTE_US)

enum {
    /* A scrub reads at most 32 MB/s. The pauses between scrubs lower the average to 33 kB/s, so a
     * small directory is checked often and a large one cheaply. */
    SCRUB_BYTES_PER_US = 32,
    PAUSE_US_PER_BYTE = 30,
    SCRUB_STEP_US_MIN = 1000,
    REPAIR_STEP_US = 50000,
    OVERDUE_US = 10000000, /* A repair that takes longer is no longer a mere warning. */
    /* A relapse is new damage that is found while a repair is verified. After this many, the disk
     * is assumed not to return what is written to it. */
    RELAPSES_MAX = 4,
    TRANSFER_TIMEOUT_US = 10000000,
};

/* ---- Scrubbing ------------------------------------------------------------------------------- */

static uint64_t scrub_pause_us(const struct scrub *s)
{
    return min_u64(max_u64(s->bytes * PAUSE_US_PER_BYTE, MINUTE_US), 12 * HOUR_US);
}

void repair_init(struct node *n)
{
    n->repair.scrub.due_us = node_now(n) + MINUTE_US; /* Recovery has just read everything. */
    n->repair.due_us = UINT64_MAX;
}

static void on_scrubbed(void *ctx, struct store_scrubbed step)
{
    struct node *n = ctx;
    struct scrub *s = &n->repair.scrub;
    s->bytes += step.bytes;
    if (step.is_last) {
        s->completed++;
        s->state = SCRUB_IDLE;
    } else {
        s->state = SCRUB_PAUSING;
    }
    const bool rests = step.is_last && s->completed >= s->wanted;
    s->due_us = node_now(n) +
                (rests ? scrub_pause_us(s) : SCRUB_STEP_US_MIN + step.bytes / SCRUB_BYTES_PER_US);
    node_request_round(n);
}

static void start_scrub_step(struct node *n)
{
    struct scrub *s = &n->repair.scrub;
    if (s->state == SCRUB_IDLE) {
        s->bytes = 0;
        /* The store does not scrub these files, so they are rewritten instead. */
        marker_refresh(&n->quarantine.conflict);
        marker_refresh(&n->divergence.stage);
        promise_file_refresh(n);
    }
    s->state = SCRUB_READING;
    s->due_us = UINT64_MAX;
    store_scrub(n->store, on_scrubbed, n);
}

uint64_t repair_request_scrub(struct node *n)
{
    struct scrub *s = &n->repair.scrub;
    /* A scrub that is in progress may already have passed the damage, so another must follow. */
    s->wanted = s->completed + (s->state == SCRUB_IDLE ? 1 : 2);
    if (s->state == SCRUB_IDLE) {
        s->due_us = node_now(n);
        node_request_round(n);
    }
    return s->wanted;
}

/* ---- Repairing ------------------------------------------------------------------------------- */

raft_index repair_compact_index(const struct node *n)
{
    return node_is_repairing(n) ? store_damage(n->store)->compact_index : 0;
}

bool repair_needs_snapshot(const struct node *n)
{
    if (!node_is_repairing(n)) {
        return false;
    }
    const raft_index goal = repair_compact_index(n), applied = n->apply.last_applied;
    /* A snapshot should cover the damaged entries, but must not wait for uncommitted ones. Their
     * commit may need a follower that cannot get past the damage without a snapshot. */
    const bool can_cover_more =
        store_snapshot(n->store)->last.index < goal && applied >= min_u64(goal, n->commit_index);
    return store_damage(n->store)->in_snapshot || can_cover_more;
}

/* A leader that can read neither its log nor a snapshot cannot bring a follower up to date. */
static void transfer_leadership(struct node *n)
{
    const raft_id to = transfer_next_voter(n, n->repair.successor, NULL);
    if (to != 0) {
        n->repair.successor = to;
        log_warn(n->ports.log, "repairs keep failing; transferring leadership",
                 log_text("to", members_name(n, to)));
        transfer_evacuate(n, to, TRANSFER_TIMEOUT_US, NULL, NULL);
    }
}

static void begin_replacing(struct node *n, uint64_t now_us)
{
    struct repair *r = &n->repair;
    if (r->stage == REPAIR_NONE) {
        r->start_us = now_us;
        r->relapses = 0;
    }
    /* The scrub in progress has the number completed + 1. If it precedes the verifying scrub, it is
     * still finding the original damage, one file after another, which is not a relapse. */
    if (r->stage == REPAIR_VERIFYING && r->scrub.completed + 1 >= r->verifying_scrub) {
        r->relapses++;
    }
    if (r->relapses >= RELAPSES_MAX && transfer_can_evacuate(n)) {
        transfer_leadership(n);
    }
    r->findings = store_damage(n->store)->findings;
    r->stage = REPAIR_REPLACING;
    r->due_us = now_us;
}

static void advance_replacing(struct node *n, uint64_t now_us)
{
    struct repair *r = &n->repair;
    if (!store_is_damaged(n->store)) {
        r->stage = REPAIR_VERIFYING;
        r->verifying_scrub = 0;
        /* Each relapse costs a snapshot, which must not keep a failing disk busy. */
        r->due_us = now_us + (r->relapses >= RELAPSES_MAX ? MINUTE_US : 0);
    } else if (node_is_repairing(n)) {
        store_repair(n->store);
        node_request_round(n); /* The round takes the snapshot and compacts the log. */
    }
}

static void advance_verifying(struct node *n, uint64_t now_us)
{
    struct repair *r = &n->repair;
    if (r->verifying_scrub == 0) {
        r->verifying_scrub = repair_request_scrub(n);
    } else if (r->scrub.completed >= r->verifying_scrub) {
        r->stage = REPAIR_NONE;
        r->due_us = UINT64_MAX;
        r->completed++;
        r->end_us = now_us;
    }
}

/* ---- Timers and health ----------------------------------------------------------------------- */

static bool has_new_finding(const struct node *n)
{
    return n->repair.findings != store_damage(n->store)->findings;
}

void repair_tick(struct node *n, uint64_t now_us)
{
    struct repair *r = &n->repair;
    if (now_us < repair_deadline(n)) {
        return;
    }
    /* Handle findings first. Otherwise, a scrub that has just found damage and completed would
     * count as a successful verification. */
    if (has_new_finding(n)) {
        begin_replacing(n, now_us);
    }
    if (now_us >= r->due_us) {
        r->due_us = now_us + REPAIR_STEP_US;
        if (r->stage == REPAIR_REPLACING) {
            advance_replacing(n, now_us);
        } else {
            advance_verifying(n, now_us);
        }
    }
    if (now_us >= r->scrub.due_us) {
        start_scrub_step(n);
    }
}

uint64_t repair_deadline(const struct node *n)
{
    if (n->failed) {
        return UINT64_MAX;
    }
    return has_new_finding(n) ? 0 : min_u64(n->repair.due_us, n->repair.scrub.due_us);
}

static const char *describe_progress(const struct node *n)
{
    if (n->repair.relapses >= RELAPSES_MAX) {
        return "the damage returns after each repair";
    }
    if (node_quarantine(n) != NULL) {
        return "a quarantined node is not repaired";
    }
    if (refusal_is_disk_full(n) || n->snapshot_take.failures > 0) {
        return "the repair needs free space on a writable disk";
    }
    if (repair_compact_index(n) > n->apply.last_applied) {
        return "the repair waits for the log to be committed and applied";
    }
    return "the repair is in progress";
}

void repair_check_health(struct node *n, struct problems *out)
{
    const struct repair *r = &n->repair;
    const char *cause = store_damage(n->store)->cause.text;
    if (r->stage != REPAIR_NONE) {
        struct problem *p =
            problems_add(out, PROBLEM_STORAGE_DAMAGED, "", "%s; %s", cause, describe_progress(n));
        const bool is_overdue =
            r->stage == REPAIR_REPLACING && node_now(n) - r->start_us >= OVERDUE_US;
        if (!is_overdue && r->relapses < RELAPSES_MAX) {
            p->severity = SEVERITY_WARNING;
        }
    } else if (r->completed > 0 && node_now(n) - r->end_us < 24 * HOUR_US) {
        problems_add(out, PROBLEM_STORAGE_REPAIRED, "", "repaired a damaged file: %s", cause);
    }
}
