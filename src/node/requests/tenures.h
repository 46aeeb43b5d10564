/* Separates consecutive tenures of leader-only work within one leadership. Private to src/node.
 *
 * A tenure is one call of a mk.while_leader function. Its token is the index that the leader has
 * applied when the call starts, so a token needs no log entry of its own, and work can start while
 * the disks are full. The log records only the token of the leadership, which is the index of its
 * no-op. Two mechanisms keep the writes of an ended tenure from being applied after the next tenure
 * has read the state:
 *
 *   - A command can name its tenure in the fence key (wire/fence.h). The leader invalidates the
 *     fence if that tenure has ended by the time it appends the command.
 *   - A tenure starts only after a barrier, which settles the commands that the first mechanism
 *     cannot reject: those in the log, and those with a *bare token*, a fence without a key.
 *     A bare token does not identify a tenure, because it can equal that of another tenure or that
 *     of the leadership.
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
 * the leader later is accepted if it belongs to the leadership or to an open tenure. The fence of
 * any other holder is checked when the command is applied.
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

struct tenure_token {
    uint64_t tenure;
    uint64_t app; /* Hash of the app's name. */
    raft_index token;
};

struct tenures {
    /* The tenures of scripts are numbered consecutively. Those up to last_reported have ended
     * unless they are in `open`, a MessagePack array. */
    uint64_t last_reported;
    struct buffer open;
    /* The tokens of the open tenures and of some ended ones, in ascending order. */
    struct tenure_token *tokens;
    size_t tokens_count, tokens_capacity;
    bool needs_entry;    /* A tenure waits for the log to grow. */
    uint64_t request_id; /* The tenures request that waits for the barrier, or 0. */
    struct tenure_barrier barrier;
    struct buffer payload; /* Result of tenures_resolve_fence(). */
};

void tenures_close(struct node *n);
/* Handles the script host's tenures request; see script/script.h. */
void tenures_report(struct node *n, const struct script_request *request);
/* Handles the request tenure_token [tenure, term] -> token. The token is higher than those of the
 * app's ended tenures. If that requires another entry, the request fails, and the leader appends
 * one. Errors: BUSY (until that entry is applied), NO_SPACE, NOT_LEADER. */
void tenures_issue_token(struct node *n, const struct script_request *request);
/* Appends that entry, and replies to the tenures request if its barrier has passed. */
void tenures_round(struct node *n);

/* Returns the payload to append for an ENTRY_COMMAND that has a fence. If the fence names an ended
 * tenure, its token is replaced with FENCE_TENURE_ENDED. A fence that names only an open tenure is
 * replaced with the token of the leadership. The result is valid until the next call. */
struct bytes tenures_resolve_fence(struct node *n, struct bytes payload);

/* Begins a barrier, and fails the calls for which it must not wait. Must not be called from
 * node_call(). */
struct tenure_barrier tenure_barrier_begin(struct node *n);
/* Advances the barrier, and returns true if it has passed. Only meaningful on the leader. */
bool tenure_barrier_poll(const struct node *n, struct tenure_barrier *barrier);

#endif
