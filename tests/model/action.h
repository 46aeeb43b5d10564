/* The actions that lead from one state of the model to the next. */
#ifndef MK_TESTS_MODEL_ACTION_H
#define MK_TESTS_MODEL_ACTION_H

#include <stdbool.h>
#include <stdint.h>

/* X(kind, name of its budget). A comment begins with the meaning of the argument, if any. */
/* clang-format off */
#define LIMITED_ACTION_TABLE(X)                                                                    \
    X(TICK, tick)               /* Mask of the slow clocks. Time passes on all nodes. */           \
    X(CAMPAIGN, campaign)       /* The election timer fires. */                                    \
    X(HEARTBEAT, heartbeat)     /* The heartbeat timer fires. */                                   \
    X(PROPOSE, propose)                                                                            \
    X(READ, read)               /* Number of entries that are committed when the read begins. */   \
    X(TRANSFER, transfer)       /* Target. */                                                      \
    X(ABORT, abort)             /* The timer of a transfer fires. */                               \
    X(STEP_DOWN, step_down)                                                                        \
    X(CHANGE, change)           /* Node that becomes a voter, or stops being one. */               \
    X(UNREACHABLE, unreachable) /* Peer whose link goes down. */                                   \
    X(CRASH, crash)             /* The process restarts, and loses its pending writes. */          \
    X(REBOOT, reboot)           /* It also loses the guardian's page and its clock. */
/* clang-format on */

enum action_kind {
#define X(kind, name) ACTION_##kind,
    LIMITED_ACTION_TABLE(X)
#undef X
    /* The remaining actions are free: they have no budget. */
    ACTION_DELIVER, /* Number of the packet. */
    ACTION_PERSIST, /* The oldest pending write completes. */
    ACTION_RECORD,  /* The write of the promise record completes. */
    ACTION_RESEND,  /* A candidate repeats its vote requests. */
};

enum { ACTION_LIMITED_COUNT = ACTION_DELIVER };

struct action {
    uint8_t kind; /* enum action_kind */
    uint8_t node; /* 0 for a tick */
    uint16_t argument;
};

/* Returns true if the action takes place on this node. */
static inline bool action_affects(struct action a, uint64_t node)
{
    return a.node == 0 || a.node == node;
}

#endif
