/* Losses of single reads, writes and messages of scripts. A partition fails all requests of a node,
 * so it rarely shows what a module does after one of them fails. */
#include <string.h>

#include "sim/script_actions.h"
#include "swarm/faults_internal.h"
#include "wire/view.h"

static bool can_be_lost(const struct script_action *action)
{
    const enum script_action_kind kind = action->what.kind;
    const bool is_request = kind == ACTION_READ || kind == ACTION_WRITE || kind == ACTION_MESSAGE;
    return is_request && action->timeout_us != 0;
}

void faults_on_action(void *ctx, const struct mock_call *call)
{
    struct faults *f = ctx;
    struct script_actions *actions = cluster_actions(f->cluster);
    const struct script_action *action = script_actions_at(actions, call->number);
    char point[16];
    if (strcmp(view_text(call->input, "point", point, sizeof point), "before") != 0 ||
        !can_be_lost(action) || !rng_chance(&f->rng, f->plan.request_loss)) {
        return;
    }
    const enum call_fault_kind kind =
        rng_chance(&f->rng, 0.5) ? CALL_FAULT_LOSE_REQUEST : CALL_FAULT_LOSE_REPLY;
    cluster_note(f->cluster, call->host, "fault: %s of %s %s", call_fault_name(kind),
                 action->what.call, action->what.subject);
    script_actions_set_fault(actions, call->number, (struct call_fault){.kind = kind});
}
