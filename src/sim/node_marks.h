/* A complete record of the starts, exits, role changes and log lines of a cluster's nodes, for
 * `moonkeeper test --report`. Real clusters use it too.
 *
 * Each mark is the MessagePack array [time_us, node, kind, text, term]. The kind is "up", "down",
 * "log" or the name of the new role. Only a role change has a term, and its text is the reason.
 *
 * The functions that add a mark accept NULL and then do nothing. */
#ifndef MK_SIM_NODE_MARKS_H
#define MK_SIM_NODE_MARKS_H

#include "base/bytes.h"

/* Empty if zeroed. */
struct node_marks {
    struct buffer states, logs; /* concatenated marks */
};

struct node_mark_at {
    uint64_t time_us;
    uint32_t node; /* 1-based */
};

void node_marks_close(struct node_marks *marks);

void node_marks_add_up(struct node_marks *marks, struct node_mark_at at);
void node_marks_add_down(struct node_marks *marks, struct node_mark_at at, const char *reason);
void node_marks_add_log(struct node_marks *marks, struct node_mark_at at, const char *line);
/* Ignores all hook events except role_change. */
void node_marks_add_event(struct node_marks *marks, struct node_mark_at at, const char *name,
                          uint64_t term, struct bytes fields);

#endif
