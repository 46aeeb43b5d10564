#include "world.h"

void model_close(struct model *m)
{
    moves_close(&m->moves);
    pool_close(&m->histories);
}

static struct history get_history(const struct model *m, const struct world *w)
{
    struct history history;
    memcpy(&history, pool_get(&m->histories, w->cluster.history).data, sizeof history);
    return history;
}

static void set_history(struct model *m, struct world *w, const struct history *history)
{
    w->cluster.history = pool_add(&m->histories, bytes_of(history, sizeof *history));
}

/* Returns false if the network already has the packet. */
static bool add_packet(struct world *w, packet_number packet)
{
    uint32_t at = w->packets_count;
    while (at > 0 && w->packets[at - 1] > packet) {
        at--;
    }
    if (at > 0 && w->packets[at - 1] == packet) {
        return false;
    }
    require_room(w->packets_count < NETWORK_MAX);
    memmove(&w->packets[at + 1], &w->packets[at], (w->packets_count - at) * sizeof *w->packets);
    w->packets[at] = packet;
    w->packets_count++;
    return true;
}

/* ---- One step -------------------------------------------------------------------------------- */

static const char *check_properties(struct model *m, struct world *w, struct action action)
{
    const struct history before = get_history(m, w);
    struct history history = before;
    const struct view *views[NODES_MAX];
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        views[node - 1] = moves_view(&m->moves, w->cluster.hosts[node - 1]);
        if (action_affects(action, node)) {
            const char *violation = properties_record(&history, node, views[node - 1]);
            if (violation != NULL) {
                return violation;
            }
        }
    }
    if (memcmp(&history, &before, sizeof history) != 0) {
        set_history(m, w, &history);
    }
    return properties_check_cluster(&history, views);
}

struct step_result world_step(struct model *m, struct world *w, struct action action)
{
    if (!budgets_spend(&w->budgets, action.kind)) {
        return (struct step_result){.is_possible = false};
    }
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        if (!action_affects(action, node)) {
            continue;
        }
        const struct move move = moves_find(&m->moves, w->cluster.hosts[node - 1], action);
        if (move.host == 0) {
            return (struct step_result){move.violation != NULL, move.violation};
        }
        w->cluster.hosts[node - 1] = move.host;
        for (uint32_t i = move.sent_lo; i < move.sent_hi; i++) {
            add_packet(w, m->moves.sent[i]);
        }
    }
    return (struct step_result){true, check_properties(m, w, action)};
}

/* ---- The actions of a world ------------------------------------------------------------------ */

static void add_action(struct actions *list, enum action_kind kind, raft_id node, uint64_t argument)
{
    require_room(list->count < ACTIONS_MAX);
    list->at[list->count++] = (struct action){(uint8_t)kind, (uint8_t)node, (uint16_t)argument};
}

static void add_delivery(const struct model *m, packet_number packet, struct actions *list)
{
    add_action(list, ACTION_DELIVER, moves_packet(&m->moves, packet)->message.to, packet);
}

static void list_free_actions(const struct model *m, const struct world *w, struct actions *out)
{
    out->count = 0;
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        const struct view *view = moves_view(&m->moves, w->cluster.hosts[node - 1]);
        if (view->is_writing) {
            add_action(out, ACTION_PERSIST, node, 0);
        }
        if (view->is_recording) {
            add_action(out, ACTION_RECORD, node, 0);
        }
        if (view->role == RAFT_PRE_CANDIDATE || view->role == RAFT_CANDIDATE) {
            add_action(out, ACTION_RESEND, node, 0);
        }
    }
    for (uint32_t i = 0; i < w->packets_count; i++) {
        add_delivery(m, w->packets[i], out);
    }
}

/* Adds an action unless its budget is spent. */
static void offer(const struct world *w, enum action_kind kind, raft_id node, uint64_t argument,
                  struct actions *out)
{
    if (w->budgets.of[kind] > 0 || w->budgets.any > 0) {
        add_action(out, kind, node, argument);
    }
}

static void offer_leader_actions(const struct model *m, const struct world *w, raft_id leader,
                                 struct actions *out)
{
    offer(w, ACTION_HEARTBEAT, leader, 0, out);
    offer(w, ACTION_PROPOSE, leader, 0, out);
    offer(w, ACTION_READ, leader, get_history(m, w).committed.count, out);
    offer(w, ACTION_ABORT, leader, 0, out);
    offer(w, ACTION_STEP_DOWN, leader, 0, out);
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        offer(w, ACTION_CHANGE, leader, node, out);
        if (node != leader) {
            offer(w, ACTION_TRANSFER, leader, node, out);
            offer(w, ACTION_UNREACHABLE, leader, node, out);
        }
    }
}

static void offer_limited_actions(const struct model *m, const struct world *w, struct actions *out)
{
    if (bounds.varying_clocks) {
        for (uint32_t slow_clocks = 0; slow_clocks < 1u << bounds.nodes; slow_clocks++) {
            offer(w, ACTION_TICK, 0, slow_clocks, out);
        }
    } else {
        offer(w, ACTION_TICK, 0, bounds.slow_clocks, out);
    }
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        offer(w, ACTION_CRASH, node, 0, out);
        offer(w, ACTION_REBOOT, node, 0, out);
        if (moves_view(&m->moves, w->cluster.hosts[node - 1])->role == RAFT_LEADER) {
            offer_leader_actions(m, w, node, out);
        } else {
            offer(w, ACTION_CAMPAIGN, node, 0, out);
        }
    }
}

void world_expand(struct model *m, struct world *w, struct expansion *out)
{
    out->silent.count = 0;
    out->next.count = 0;
    struct actions queue;
    list_free_actions(m, w, &queue);
    for (uint32_t i = 0; i < queue.count; i++) {
        const struct action action = queue.at[i];
        const host_number host = w->cluster.hosts[action.node - 1];
        const struct move move = moves_find(&m->moves, host, action);
        if (move.host != host) {
            out->next.at[out->next.count++] = action;
            continue;
        }
        const uint32_t queued = queue.count;
        for (uint32_t k = move.sent_lo; k < move.sent_hi; k++) {
            if (add_packet(w, m->moves.sent[k])) {
                add_delivery(m, m->moves.sent[k], &queue);
            }
        }
        if (queue.count > queued) {
            out->silent.at[out->silent.count++] = action;
        }
    }
    offer_limited_actions(m, w, &out->next);
}

/* ---- The initial world ----------------------------------------------------------------------- */

/* Lets n1 take an action outside of the budgets, completes all writes and deliveries that follow
 * from it, and empties the network. Returns a violation, or NULL. */
static const char *settle(struct model *m, struct world *w, enum action_kind kind)
{
    w->budgets.any = 1;
    const char *violation = world_step(m, w, (struct action){(uint8_t)kind, 1, 0}).violation;
    bool has_changed = true;
    while (has_changed && violation == NULL) {
        const struct world before = *w;
        struct actions actions;
        list_free_actions(m, w, &actions);
        for (uint32_t i = 0; i < actions.count && violation == NULL; i++) {
            struct world next = *w;
            const struct step_result result = world_step(m, &next, actions.at[i]);
            if (result.is_possible) {
                *w = next;
                violation = result.violation;
            }
        }
        has_changed = w->packets_count != before.packets_count ||
                      memcmp(&w->cluster, &before.cluster, sizeof w->cluster) != 0;
    }
    w->packets_count = 0;
    return violation;
}

const char *world_init(struct model *m, struct world *w)
{
    *w = (struct world){0};
    set_history(m, w, &(struct history){0});
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        w->cluster.hosts[node - 1] = moves_start_host(&m->moves, node);
    }
    const char *violation = NULL;
    if (bounds.elected) {
        violation = settle(m, w, ACTION_CAMPAIGN);
    }
    if (bounds.elected && violation == NULL) {
        violation = settle(m, w, ACTION_HEARTBEAT); /* The followers learn the commit index. */
    }
    w->budgets = bounds.budgets;
    return violation;
}
