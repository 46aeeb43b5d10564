#include "trace.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/alloc.h"

struct step {
    struct action action;
    struct cluster before;
    bool is_shown;
};

struct steps {
    struct step *at;
    uint32_t count, capacity;
};

static void add_step(struct steps *steps, struct step step)
{
    ARRAY_MAKE_ROOM(steps->at, steps->count, steps->capacity, 64);
    steps->at[steps->count++] = step;
}

/* Returns the steps of the path, and the silent ones between them, which are not shown yet. */
static struct steps replay(struct model *m, struct world w, const struct actions *path)
{
    struct steps steps = {0};
    for (uint32_t i = 0; i < path->count; i++) {
        struct expansion expansion;
        world_expand(m, &w, &expansion);
        for (uint32_t k = 0; k < expansion.silent.count; k++) {
            add_step(&steps, (struct step){expansion.silent.at[k], w.cluster, false});
        }
        add_step(&steps, (struct step){path->at[i], w.cluster, true});
        world_step(m, &w, path->at[i]);
    }
    return steps;
}

static bool sends(struct model *m, const struct step *step, packet_number packet)
{
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        if (!action_affects(step->action, node)) {
            continue;
        }
        const struct move move = moves_find(&m->moves, step->before.hosts[node - 1], step->action);
        for (uint32_t i = move.sent_lo; i < move.sent_hi; i++) {
            if (m->moves.sent[i] == packet) {
                return true;
            }
        }
    }
    return false;
}

/* Shows the first sender of each packet that a shown step receives. */
static void show_senders(struct model *m, struct steps *steps)
{
    for (uint32_t i = steps->count; i-- > 0;) {
        const struct step *step = &steps->at[i];
        if (step->is_shown && step->action.kind == ACTION_DELIVER) {
            struct step *sender = steps->at;
            while (!sends(m, sender, step->action.argument)) {
                sender++;
            }
            sender->is_shown = true;
        }
    }
}

static void print_heading(const struct model *m, struct action a)
{
    static const char *const phrases[] = {
        [ACTION_CAMPAIGN] = "campaigns",
        [ACTION_HEARTBEAT] = "sends heartbeats",
        [ACTION_PROPOSE] = "proposes a command",
        [ACTION_READ] = "begins a read",
        [ACTION_TRANSFER] = "transfers the leadership to",
        [ACTION_ABORT] = "aborts the transfer",
        [ACTION_STEP_DOWN] = "steps down",
        [ACTION_CHANGE] = "adds or removes the voter",
        [ACTION_UNREACHABLE] = "loses its link to",
        [ACTION_CRASH] = "crashes and restarts",
        [ACTION_REBOOT] = "reboots",
        [ACTION_PERSIST] = "completes a write",
        [ACTION_RECORD] = "completes its promise record",
        [ACTION_RESEND] = "repeats its vote requests",
    };
    if (a.kind == ACTION_TICK) {
        printf("%u ms pass\n", bounds.tick_ms);
    } else if (a.kind == ACTION_DELIVER) {
        const struct packet *p = moves_packet(&m->moves, a.argument);
        printf("n%u receives %s from n%" PRIu64 "\n", a.node,
               p->is_exit_proof ? "exit_proof" : raft_message_name(p->message.type),
               p->message.from);
    } else if (a.kind == ACTION_TRANSFER || a.kind == ACTION_CHANGE ||
               a.kind == ACTION_UNREACHABLE) {
        printf("n%u %s n%u\n", a.node, phrases[a.kind], a.argument);
    } else {
        printf("n%u %s\n", a.node, phrases[a.kind]);
    }
}

static void print_move(struct model *m, raft_id node, host_number from, struct action action)
{
    struct buffer narration = {0};
    moves_narrate(&m->moves, from, action, &narration);
    fputs(buffer_text(&narration), stdout);
    buffer_close(&narration);
    const host_number to = moves_find(&m->moves, from, action).host;
    if (to == 0) {
        return;
    }
    const bool holds_lease = moves_view(&m->moves, to)->holds_lease;
    if (holds_lease != moves_view(&m->moves, from)->holds_lease) {
        printf("     n%" PRIu64 " %s the lease\n", node, holds_lease ? "holds" : "no longer holds");
    }
}

void trace_print(struct model *m, const struct world *initial, const struct actions *path)
{
    for (raft_id node = 1; node <= bounds.nodes; node++) {
        const struct view *view = moves_view(&m->moves, initial->cluster.hosts[node - 1]);
        printf("     n%" PRIu64 " is a %s in term %u%s\n", node, raft_role_name(view->role),
               view->term, view->holds_lease ? ", and holds the lease" : "");
    }
    struct steps steps = replay(m, *initial, path);
    show_senders(m, &steps);
    uint32_t number = 0;
    for (const struct step *step = steps.at; step < steps.at + steps.count; step++) {
        if (!step->is_shown) {
            continue;
        }
        printf("%3u. ", ++number);
        print_heading(m, step->action);
        for (raft_id node = 1; node <= bounds.nodes; node++) {
            if (action_affects(step->action, node)) {
                print_move(m, node, step->before.hosts[node - 1], step->action);
            }
        }
    }
    free(steps.at);
}
