/* Explains why promises keep this node from voting, or from supporting the leader's lease. */
#include <inttypes.h>

#include "node/node_internal.h"
#include "wire/problem.h"

enum { ORDINARY_WAIT_US_MAX = 2000000 };

/* Returns true if the wait takes long enough to look like an outage, or longer than the node's
 * settings suggest. Any other wait is part of an ordinary start or election. */
static bool is_wait_unusual(const struct node *n)
{
    const struct raft_options *o = &n->options.raft;
    const uint64_t promised_us = n->promise_file.promised_us;
    return promised_us > o->lease_us || raft_quiet_period_us(o, promised_us) > ORDINARY_WAIT_US_MAX;
}

static void check_vote_delay(struct node *n, struct problems *out)
{
    const uint64_t now_us = node_now(n);
    const uint64_t until_us = raft_votes_blocked_until(n->raft);
    if (until_us <= now_us || !is_wait_unusual(n) || raft_role(n->raft) == RAFT_LEARNER ||
        health_has_leader(n)) {
        return;
    }
    const struct promise_file *f = &n->promise_file;
    const uint64_t remaining_s = (until_us - now_us + 999999) / 1000000;
    if (f->defect != NULL) {
        problems_add(out, PROBLEM_VOTE_DELAYED, "",
                     "node does not vote for another %" PRIu64 " s, or until a leader makes "
                     "contact: %s/promise is %s, so a former leader with any election_ms may still "
                     "rely on this node",
                     remaining_s, n->ports.fs->v->path(n->ports.fs->ctx), f->defect);
        return;
    }
    if (f->promised_us < n->options.raft.lease_us) {
        struct problem *problem = problems_add(out, PROBLEM_VOTE_DELAYED, "",
                                               "node does not vote for another %" PRIu64
                                               " s, or until a leader makes contact: it has "
                                               "started with an election_ms of %" PRIu64,
                                               remaining_s, n->options.raft.lease_us / 1000);
        problem_set_remedy(problem, "Wait, or lower election_ms and restart the node");
        return;
    }
    problems_add(out, PROBLEM_VOTE_DELAYED, "",
                 "node does not vote for another %" PRIu64 " s, or until a leader makes contact: a "
                 "former leader with an election_ms of %" PRIu64 " may still rely on its promise",
                 remaining_s, f->promised_us / 1000);
}

static void check_record(struct node *n, struct problems *out)
{
    const enum err e = n->promise_file.write_error;
    if (e == ERR_OK) {
        return;
    }
    const bool is_withheld = raft_is_promise_withheld(n->raft);
    struct problem *problem =
        problems_add(out, PROBLEM_PROMISE_NOT_RECORDED, "", "cannot write %s/promise: %s%s",
                     n->ports.fs->v->path(n->ports.fs->ctx), err_message(e),
                     is_withheld ? "; this node does not count toward the leader's lease" : "");
    if (is_withheld) {
        problem->severity = SEVERITY_ERROR;
    }
}

void health_check_promises(struct node *n, struct problems *out)
{
    check_record(n, out);
    check_vote_delay(n, out);
}

void health_log_vote_delay(struct node *n)
{
    struct problems problems = {0};
    check_vote_delay(n, &problems);
    if (problems.count > 0) {
        log_warn(n->ports.log, "waiting before voting", log_text("cause", problems.at[0].cause));
    }
    problems_close(&problems);
}
