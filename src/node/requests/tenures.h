/* Separates consecutive tenures of leader-only work within one leadership. Private to src/node.
 *
 * A tenure is one call of a mk.while_leader function. All tenures of a leadership share its token,
 * so the token alone cannot keep the writes of an ended tenure from being applied after the next
 * tenure has read the state. Two mechanisms do:
 *
 *   - A command can name its tenure in the fence key (wire/fence.h). The leader invalidates the
 *     fence if that tenure has ended by the time it appends the command.
 *   - A tenure starts only after a barrier, which settles the commands that the first mechanism
 *     cannot reject: those in the log, and those with a *bare token*, a fence without a key.
 *
 * The rule: if the leader had received a command of an ended tenure when the barrier began, that
 * command does not take effect after the barrier has passed. Any user who may write can make up a
 * fence, so the barrier must not wait for a user's backlog. It treats each command by its place:
 *
 *   Place (invariants.c)      Bare token                  Key of a tenure
 *   waiting for its window    fails                       is checked when it is appended
 *   behind a duplicate        fails                       is checked when it is appended
 *   queued                    is awaited                  is checked when it is appended
 *   forwarded to the leader   is awaited                  is awaited, and checked
 *   in the log                is awaited                  is awaited
 *
 * The send windows limit the commands that are awaited. A call fails with BUSY, or with
 * OUTCOME_UNKNOWN if a call with the same idempotency key has been sent. It never fails with
 * FENCED, because its token may belong to a tenure that is still open. A bare token that reaches
 * the leader later is accepted. The fence of a lock or a singleton belongs to no tenure, and is
 * checked when the command is applied.
 *
 * None of this is replicated, because only the leader that owns a token can append a command that
 * succeeds with it. The first tenure of a leadership therefore needs no log entry. */
#ifndef MK_NODE_REQUESTS_TENURES_H
#define MK_NODE_REQUESTS_TENURES_H

#include "base/bytes.h"
#include "raft/raft.h"

struct node;
struct script_request;

struct tenure_barrier {
    uint64_t arrival; /* Value of proposals.arrivals when the barrier began. */
    raft_index index; /* End of the log once those commands had left the queues; 0 until then. */
};

struct tenures {
    /* The tenures of scripts are numbered consecutively. Those up to last_reported have ended
     * unless they are in `open`, a MessagePack array. */
    uint64_t last_reported;
    struct buffer open;
    uint64_t request_id; /* The tenures request that waits for the barrier, or 0. */
    struct tenure_barrier barrier;
    struct buffer payload; /* Result of tenures_resolve_fence(). */
};

void tenures_close(struct node *n);
/* Handles the script host's tenures request; see script/script.h. */
void tenures_report(struct node *n, const struct script_request *request);
/* Replies to that request if its barrier has passed. */
void tenures_round(struct node *n);

/* Returns the payload to append for an ENTRY_COMMAND. A fence that names a tenure is replaced with
 * the plain token or with FENCE_TENURE_ENDED. The result is valid until the next call. */
struct bytes tenures_resolve_fence(struct node *n, struct bytes payload);

/* Begins a barrier, and fails the calls for which it must not wait. Must not be called from
 * node_call(). */
struct tenure_barrier tenure_barrier_begin(struct node *n);
/* Advances the barrier, and returns true if it has passed. Only meaningful on the leader. */
bool tenure_barrier_poll(const struct node *n, struct tenure_barrier *barrier);

#endif
