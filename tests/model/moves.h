/* A move is the result of one action in one state of one host. The same move recurs in many states
 * of the cluster, so this module runs the core only once for each, and remembers the result. It
 * identifies the states of hosts and the packets by numbers, which are equal if the contents are.
 * */
#ifndef MK_TESTS_MODEL_MOVES_H
#define MK_TESTS_MODEL_MOVES_H

#include "pool.h"
#include "properties.h"

typedef uint32_t host_number;
typedef uint16_t packet_number;

struct move {
    const char *violation; /* Of a property of the host, or of an assertion. Otherwise, NULL. */
    host_number host;      /* New state, or 0 if the action is impossible or violates a property. */
    uint32_t sent_lo, sent_hi; /* The sent packets are moves.sent[sent_lo, sent_hi). */
};

/* A zeroed structure is empty. */
struct moves {
    struct pool hosts, packets, keys;
    /* Each of these has an element for every string of one pool. */
    struct view *views;
    struct packet *decoded_packets;
    struct move *results;
    uint32_t views_capacity, decoded_packets_capacity, results_capacity;

    packet_number *sent;
    uint32_t sent_count, sent_capacity;

    /* Working storage for one move. */
    struct host host;
    struct output output;
    struct buffer encoded;
};

void moves_close(struct moves *m);
/* Returns the state in which a node starts. Call it before the other functions. */
host_number moves_start_host(struct moves *m, raft_id id);
struct move moves_find(struct moves *m, host_number from, struct action action);
/* Repeats a move, and appends the events and effects of the core to out, as lines of text. */
void moves_narrate(struct moves *m, host_number from, struct action action, struct buffer *out);

/* The results of these are valid until the next move is computed. */
static inline const struct view *moves_view(const struct moves *m, host_number host)
{
    return &m->views[host - 1];
}

static inline const struct packet *moves_packet(const struct moves *m, packet_number packet)
{
    return &m->decoded_packets[packet - 1];
}

#endif
