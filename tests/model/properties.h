/* The properties that the search checks. Each check returns the description of a violation, or
 * NULL. */
#ifndef MK_TESTS_MODEL_PROPERTIES_H
#define MK_TESTS_MODEL_PROPERTIES_H

#include "host.h"

/* What the properties of the cluster need to know about one state of a host. */
struct view {
    enum raft_role role;
    uint8_t term;
    uint8_t commit_index;
    bool holds_lease; /* Work that relies on the leader lease may be running. */
    bool is_writing;
    bool is_recording;
    bool serves_lease_read;   /* A lease read would be answered at once, */
    uint8_t lease_read_index; /* with the state at this index. */
    struct entries log;
};

/* What has happened in the cluster so far. */
struct history {
    struct entries committed;
    uint8_t commit_terms[LOG_MAX]; /* Term of the first node that knew each entry as committed. */
    uint8_t leaders[TERMS_MAX];    /* Leader of each term, or 0. */
};

_Static_assert(sizeof(struct history) == sizeof(struct entries) + LOG_MAX + TERMS_MAX,
               "histories are compared as bytes");

/* Returns the view of a host. This tries a read, so discard the host's state afterward. */
struct view properties_observe(struct host *h);
/* Checks the properties that concern only the host that has just produced this output. */
const char *properties_check_host(const struct host *h, const struct output *out);
/* Adds the new state of one node to the history, and checks that they agree. */
const char *properties_record(struct history *history, raft_id node, const struct view *view);
/* Checks the present states of all nodes against each other and against the history. */
const char *properties_check_cluster(const struct history *history,
                                     const struct view *const views[NODES_MAX]);

#endif
