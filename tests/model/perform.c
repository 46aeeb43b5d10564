#include "perform.h"

#include "raft/raft_internal.h"

static bool run_event(struct host *h, struct raft_event event, struct output *out)
{
    return host_turn(h, event, NULL, out);
}

/* Makes one timer of the core expire. No other timer is due; see forget.c. */
static bool fire_timer(struct host *h, uint64_t *due_us, struct output *out)
{
    *due_us = 0;
    return run_event(h, (struct raft_event){.type = RAFT_EVENT_TIMEOUT}, out);
}

static bool pass_time(struct host *h, uint32_t slow_clocks, struct output *out)
{
    const bool is_slow = mask_has(slow_clocks, h->id);
    const uint64_t rate_permille = is_slow ? 1000 - DRIFT_PERMILLE : 1000 + DRIFT_PERMILLE;
    h->tick++;
    h->now_us += bounds.tick_ms * rate_permille;
    if (h->now_us >= h->working_until_us) {
        h->working_until_us = 0;
    }
    return run_event(h, (struct raft_event){.type = RAFT_EVENT_TIMEOUT}, out);
}

static bool is_campaigning(const struct host *h)
{
    return raft_role(h->core) == RAFT_PRE_CANDIDATE || raft_role(h->core) == RAFT_CANDIDATE;
}

static bool propose(struct host *h, const struct raft_members *config, struct output *out)
{
    const uint32_t size_bytes = 0;
    const struct raft_event event = {
        .type = RAFT_EVENT_PROPOSE,
        .propose = {.sizes_bytes = &size_bytes, .count = 1, .config = config}};
    return run_event(h, event, out);
}

static bool toggle_voter(struct host *h, raft_id node, struct output *out)
{
    const uint32_t voters = members_to_mask(raft_current_members(h->core));
    const struct raft_members config = members_from_mask(voters ^ 1u << (node - 1));
    return propose(h, &config, out);
}

/* A failure without an exit proof is one whose proof is never delivered, and a node that stays
 * down is one that takes no further step. */
static bool restart(struct host *h, bool is_reboot, struct output *out)
{
    for (raft_id peer = 1; peer <= bounds.nodes; peer++) {
        if (peer != h->id) {
            struct packet *proof = output_add_packet(out);
            proof->is_exit_proof = true;
            proof->message.from = h->id;
            proof->message.to = peer;
            proof->process = h->process;
        }
    }
    host_restart(h, is_reboot);
    return true;
}

static bool deliver(struct host *h, const struct packet *packet, struct output *out)
{
    struct raft_message m = packet->message;
    const struct raft_incarnation sender = {.hash = {(uint8_t)m.from, (uint8_t)packet->process}};
    if (packet->is_exit_proof) {
        const struct raft_event event = {.type = RAFT_EVENT_EXIT_PROOF,
                                         .exit_proof = {.node_id = m.from, .incarnation = sender}};
        return run_event(h, event, out);
    }
    struct raft_entry entries[LOG_MAX];
    struct raft_members configs[LOG_MAX];
    struct raft_event event = {.type = RAFT_EVENT_RECEIVE,
                               .receive = {.message = &m, .sender = sender, .configs = configs}};
    if (m.type != RAFT_MESSAGE_APPEND) {
        return run_event(h, event, out);
    }
    for (uint64_t i = 0; i < packet->entries.count; i++) {
        const struct log_entry *entry = &packet->entries.at[i];
        entries[i] = (struct raft_entry){.term = entry->term, .is_config = entry->voters != 0};
        if (entries[i].is_config) {
            configs[event.receive.configs_count++] = members_from_mask(entry->voters);
        }
    }
    m.append.entries = entries;
    return host_turn(h, event, &packet->entries, out);
}

static bool complete_write(struct host *h, struct output *out)
{
    if (h->pending_count == 0) {
        return false;
    }
    h->disk = h->pending[0];
    h->pending_count--;
    memmove(h->pending, h->pending + 1, h->pending_count * sizeof *h->pending);
    const struct write *write = writes_oldest(&h->core->writes);
    const struct raft_event event = {.type = RAFT_EVENT_PERSISTED,
                                     .persisted = {.last = write->last, .write_seq = write->seq}};
    return run_event(h, event, out);
}

static bool complete_record(struct host *h, struct output *out)
{
    if (h->recording_us == 0) {
        return false;
    }
    h->recorded_us = h->recording_us;
    h->recording_us = 0;
    return run_event(h, (struct raft_event){.type = RAFT_EVENT_PROMISE_RECORDED}, out);
}

static bool dispatch(struct host *h, struct action a, const struct packet *packet,
                     struct output *out)
{
    struct raft *core = h->core;
    const bool is_leader = raft_role(core) == RAFT_LEADER;
    struct raft_event event;
    memset(&event, 0, sizeof event);
    switch ((enum action_kind)a.kind) {
    case ACTION_TICK:
        return pass_time(h, a.argument, out);
    case ACTION_CAMPAIGN:
        event.type = RAFT_EVENT_CAMPAIGN;
        return !is_leader && run_event(h, event, out) && is_campaigning(h);
    case ACTION_RESEND:
        return is_campaigning(h) && fire_timer(h, &core->resend_due_us, out);
    case ACTION_HEARTBEAT:
        return is_leader && fire_timer(h, &core->lead.heartbeat_due_us, out);
    case ACTION_ABORT:
        return raft_is_transferring(core) && fire_timer(h, &core->lead.transfer_due_us, out);
    case ACTION_PROPOSE:
        return propose(h, NULL, out);
    case ACTION_CHANGE:
        return toggle_voter(h, a.argument, out);
    case ACTION_CRASH:
    case ACTION_REBOOT:
        return restart(h, a.kind == ACTION_REBOOT, out);
    case ACTION_DELIVER:
        return deliver(h, packet, out);
    case ACTION_PERSIST:
        return complete_write(h, out);
    case ACTION_RECORD:
        return complete_record(h, out);
    case ACTION_READ:
        event.type = RAFT_EVENT_READ;
        event.read.token = a.argument;
        break;
    case ACTION_TRANSFER:
        event.type = RAFT_EVENT_TRANSFER;
        event.transfer.target = a.argument;
        break;
    case ACTION_STEP_DOWN:
        event.type = RAFT_EVENT_STEP_DOWN;
        event.step_down.reason = RAFT_STEP_DOWN_REQUESTED;
        break;
    case ACTION_UNREACHABLE:
        event.type = RAFT_EVENT_PEER_UNREACHABLE;
        event.peer_unreachable.id = a.argument;
        break;
    }
    return run_event(h, event, out);
}

bool perform_action(struct host *h, struct action action, const struct packet *packet,
                    struct output *out)
{
    if (!dispatch(h, action, packet, out)) {
        return false;
    }
    while (h->pending_count > 0 && !mask_has(bounds.slow_disks, h->id)) {
        complete_write(h, out);
    }
    while (h->recording_us != 0 && !mask_has(bounds.slow_records, h->id)) {
        complete_record(h, out);
    }
    return true;
}
