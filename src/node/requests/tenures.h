/* Separates consecutive tenures of leader-only work within one leadership. Private to src/node.
 *
 * A tenure is one call of a mk.while_leader function. All tenures of a leadership share its token,
 * so the token alone cannot keep the writes of an ended tenure from being applied after the next
 * tenure has read the state. Two mechanisms do:
 *
 *   - A command can name its tenure in the fence key (wire/fence.h). The leader invalidates the
 *     fence if that tenure has ended by the time it appends the command.
 *   - A tenure starts only after a barrier: the leader has applied its log and every fenced command
 *     that it had received, with or without a key.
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

struct tenure_barrier tenure_barrier_begin(const struct node *n);
/* Advances the barrier, and returns true if it has passed. Only meaningful on the leader. */
bool tenure_barrier_poll(const struct node *n, struct tenure_barrier *barrier);

#endif
