#include "node/core/context.h"

#include "base/min.h"
#include "node/node_internal.h"

enum {
    DEFAULT_COMMIT_DELAY_US = 1000,
};

bool node_may_have_promised(const struct store_recovered *recovered)
{
    return !recovered->fresh &&
           raft_may_have_promised(&(struct raft_boot){.term = recovered->term});
}

void node_start_raft(struct node *n, const struct store_recovered *recovered,
                     int64_t cluster_time_ms)
{
    struct raft_options options = n->options.raft;
    options.self = n->id;
    options.seed = entropy_u64(n->ports.entropy);
    if (options.commit_delay_us == 0) {
        options.commit_delay_us = DEFAULT_COMMIT_DELAY_US;
    }
    struct raft_boot boot = {
        .now_us = node_now(n),
        .term = recovered->term,
        .vote = recovered->vote,
        .recorded_us = n->promise_file.recorded_us,
        .cluster_time_us = (uint64_t)cluster_time_ms * 1000,
        .snapshot = {.index = recovered->base.index, .term = recovered->base.term},
        .incoming = {.index = recovered->incoming.index, .term = recovered->incoming.term},
        .incoming_bytes = recovered->incoming_bytes,
    };
    membership_to_raft(&n->members.stack[0].members, &boot.members);
    struct guardian_page *page = n->ports.page;
    bool is_intact = guardian_page_read_promise(page, &boot.promise);
    if ((page->guardian_is_new && node_may_have_promised(recovered)) || !is_intact) {
        /* Earlier promises are unknown, so wait until the longest possible one has expired. */
        page->quiet_until_us =
            boot.now_us + raft_quiet_period_us(&options, n->promise_file.promised_us);
    }
    boot.quiet_until_us = page->quiet_until_us;
    atomic_signal_fence(memory_order_release); /* The process can be killed between the stores. */
    page->guardian_is_new = false;
    n->raft = raft_new(&options, &boot);
}

uint64_t node_cluster_time_us(const struct node *n)
{
    return raft_cluster_time_us(n->raft, node_now(n));
}

uint64_t node_now(const struct node *n)
{
    return clock_now_us(n->ports.clock);
}

int64_t node_cluster_time_ms(const struct node *n)
{
    return (int64_t)(node_cluster_time_us(n) / 1000);
}

static int64_t clamp_wall_ms(int64_t wall_ms)
{
    if (wall_ms < 0) {
        return 0;
    }
    return wall_ms < ENTRY_TIME_MS_MAX ? wall_ms : ENTRY_TIME_MS_MAX;
}

int64_t node_wall_ms(const struct node *n)
{
    return clamp_wall_ms(clock_wall_ms(n->ports.clock));
}

int64_t node_agreed_wall_ms(const struct node *n, uint64_t now_us)
{
    int64_t wall_ms = node_wall_ms(n);
    /* Clocks are compared by their origins: the reading minus the local monotonic time. */
    int64_t origin_ms = wall_ms - (int64_t)(now_us / 1000);
    if (node_is_clock_disputed(n) && n->health.earliest_origin_ms < origin_ms) {
        return clamp_wall_ms(wall_ms - (origin_ms - n->health.earliest_origin_ms));
    }
    return clamp_wall_ms(wall_ms - majority_clock_error_ms(&n->health.majority_clock, origin_ms));
}

bool node_is_clock_disputed(const struct node *n)
{
    return node_is_leader(n) && node_now(n) < n->health.clock_dispute.until_us;
}

void node_stamp_entry(const struct node *n, uint64_t now_us, struct entry *e)
{
    e->cluster_time_ms = (int64_t)(raft_cluster_time_us(n->raft, now_us) / 1000);
    e->wall_ms = node_agreed_wall_ms(n, now_us);
}

struct store_commit node_durable_commit(struct node *n)
{
    raft_status(n->raft, &n->status);
    const raft_index index = min_u64(n->commit_index, n->status.durable_index);
    return (struct store_commit){.entry = {.index = index, .term = raft_term_at(n->raft, index)},
                                 .current_term = raft_current_term(n->raft),
                                 .has_caught_up = node_has_caught_up(n)};
}

bool node_is_leader(const struct node *n)
{
    return raft_role(n->raft) == RAFT_LEADER;
}

bool node_is_installing_snapshot(const struct node *n)
{
    return n->snapshot_install.stage != INSTALL_NONE;
}

bool node_is_repairing(const struct node *n)
{
    return n->repair.stage == REPAIR_REPLACING && n->quarantine.reason == QUARANTINE_NONE;
}

void node_request_round(struct node *n)
{
    if (n->started && !n->round_wanted && n->ports.want_round_end != NULL) {
        n->round_wanted = true;
        n->ports.want_round_end(n->ports.ctx);
    }
}

void node_fail(struct node *n, enum err err, const char *message)
{
    if (n->failed) {
        return;
    }
    n->failed = true;
    log_error(n->ports.log, message, log_text("err", err_name(err)));
    if (n->ports.stopped != NULL) {
        n->ports.stopped(n->ports.ctx, err, message);
    }
}

void node_fail_storage(struct node *n, enum err err, const char *message)
{
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_DISK}};
    node_turn(n, &event);
    node_fail(n, err, message);
}

void node_on_disk_failed(void *ctx, enum err err, const struct errmsg *errmsg)
{
    node_fail_storage(ctx, err, errmsg->text);
}

void node_log_dropped_frame(struct node *n, raft_id peer, const char *reason, enum err e)
{
    if (log_limit_allows(&n->warnings, node_now(n))) {
        log_warn(n->ports.log, "dropped peer frame", log_text("reason", reason),
                 log_text("peer", members_name(n, peer)), log_text("err", err_name(e)),
                 log_u64("suppressed", n->warnings.last_suppressed));
    }
}

raft_id node_id(const struct node *n)
{
    return n->id;
}

const char *node_name(const struct node *n)
{
    return n->name;
}

bool node_has_lease(const struct node *n)
{
    return raft_has_lease(n->raft, node_now(n));
}

const struct raft *node_raft(const struct node *n)
{
    return n->raft;
}

const struct state *node_state(const struct node *n)
{
    return n->state;
}

struct machines *node_machines(struct node *n)
{
    return n->machines;
}

raft_index node_last_applied(const struct node *n)
{
    return n->apply.last_applied;
}

const struct membership *node_members(const struct node *n)
{
    return members_current(n);
}

struct raft_pos node_last_pos(const struct node *n)
{
    raft_index last = raft_last_index(n->raft);
    return (struct raft_pos){.index = last, .term = raft_term_at(n->raft, last)};
}

bool node_log_entry(const struct node *n, raft_index index, raft_term *term, struct bytes *body)
{
    const struct log_cache_entry *entry = log_cache_at(&n->log, index);
    if (entry == NULL) {
        return false;
    }
    *term = entry->term;
    *body = slice_bytes(entry->body);
    return true;
}
