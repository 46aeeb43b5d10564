/* One world covers another if both have the same cluster, and the first has all packets and at
 * least the budgets of the second. Whatever can happen in the covered world can then happen in the
 * other, in as many steps, so the search skips covered worlds.
 *
 * Skipping a world for a deeper one halves the number of states, but can lengthen a trace. After a
 * violation, the search is therefore repeated without that shortcut. */
#include "search.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"

enum { CAPACITY_MIN = 1024, NO_STATE = 0, FIRST_STATE = 1 };

/* A stored world. */
struct state {
    uint64_t packet_bits; /* One bit for each packet. It rules out most subsets at once. */
    uint32_t packets_at;  /* Offset in search.packets. */
    uint32_t cluster;     /* Number in search.clusters. */
    uint32_t sibling;     /* Next state with the same cluster. */
    uint32_t parent;
    struct action action; /* The step from the parent. */
    uint16_t packets_count;
    struct budgets budgets;
    bool is_skipped;
};

struct search {
    struct model *model;
    bool wants_shortest;
    struct state *states; /* In the order of their discovery, so this is also the queue. */
    uint32_t states_count, states_capacity;
    uint32_t deepest_from; /* First state that is deeper than the one being expanded. */
    struct pool clusters;
    uint32_t *siblings; /* For each cluster, the list of the states that no other covers. */
    uint32_t siblings_capacity;
    struct buffer packets; /* The networks of all states, as arrays of packet_number. */
};

static const packet_number *get_packets(const struct search *s, const struct state *state)
{
    return (const packet_number *)s->packets.data + state->packets_at;
}

static void store_packets(struct search *s, const struct world *w, struct state *state)
{
    const size_t at = s->packets.size / sizeof(packet_number);
    require_room(at <= UINT32_MAX);
    state->packets_at = (uint32_t)at;
    state->packets_count = (uint16_t)w->packets_count;
    const size_t size_bytes = w->packets_count * sizeof *w->packets;
    memcpy(buffer_reserve(&s->packets, size_bytes), w->packets, size_bytes);
    s->packets.size += size_bytes;
    for (uint32_t i = 0; i < w->packets_count; i++) {
        state->packet_bits |= UINT64_C(1) << w->packets[i] % 64;
    }
}

static void load_world(const struct search *s, const struct state *state, struct world *w)
{
    memcpy(&w->cluster, pool_get(&s->clusters, state->cluster).data, sizeof w->cluster);
    w->budgets = state->budgets;
    w->packets_count = state->packets_count;
    memcpy(w->packets, get_packets(s, state), w->packets_count * sizeof *w->packets);
}

/* Returns true if a covers b, given that they have the same cluster. */
static bool covers(const struct search *s, const struct state *a, const struct state *b)
{
    if ((b->packet_bits & ~a->packet_bits) != 0 || !budgets_cover(&a->budgets, &b->budgets)) {
        return false;
    }
    const packet_number *offered = get_packets(s, a), *needed = get_packets(s, b);
    uint32_t found = 0;
    for (uint32_t i = 0; i < a->packets_count && found < b->packets_count; i++) {
        if (offered[i] == needed[found]) {
            found++;
        }
    }
    return found == b->packets_count;
}

static uint32_t add_cluster(struct search *s, const struct cluster *cluster)
{
    const uint32_t known = s->clusters.count;
    const uint32_t number = pool_add(&s->clusters, bytes_of(cluster, sizeof *cluster));
    if (number > known) {
        ARRAY_MAKE_ROOM(s->siblings, known, s->siblings_capacity, CAPACITY_MIN);
        s->siblings[known] = NO_STATE;
    }
    return number;
}

/* Queues a world unless a known one covers it. */
static void add_world(struct search *s, const struct world *w, uint32_t parent,
                      struct action action)
{
    struct state state = {.cluster = add_cluster(s, &w->cluster),
                          .parent = parent,
                          .action = action,
                          .budgets = w->budgets};
    store_packets(s, w, &state);
    uint32_t *first = &s->siblings[state.cluster - 1];
    for (uint32_t *link = first; *link != NO_STATE;) {
        struct state *other = &s->states[*link];
        if (covers(s, other, &state)) {
            s->packets.size = state.packets_at * sizeof(packet_number);
            return;
        }
        if (covers(s, &state, other)) {
            const bool is_as_deep = *link >= s->deepest_from;
            other->is_skipped = is_as_deep || !s->wants_shortest;
            *link = other->sibling;
        } else {
            link = &other->sibling;
        }
    }
    state.sibling = *first;
    *first = s->states_count;
    ASSERT(s->states_count < INT32_MAX);
    ARRAY_MAKE_ROOM(s->states, s->states_count, s->states_capacity, CAPACITY_MIN);
    s->states[s->states_count++] = state;
}

/* Lists the steps that lead to a state at out->depth, and then one more. */
static void record_path(const struct search *s, uint32_t number, struct action last,
                        struct search_result *out)
{
    require_room(out->depth < ACTIONS_MAX);
    out->path.count = out->depth + 1;
    out->path.at[out->depth] = last;
    for (uint32_t i = out->depth; i-- > 0; number = s->states[number].parent) {
        out->path.at[i] = s->states[number].action;
    }
    ASSERT(number == FIRST_STATE);
}

static void expand_state(struct search *s, uint32_t number, struct search_result *out)
{
    struct world w;
    struct expansion expansion;
    load_world(s, &s->states[number], &w);
    world_expand(s->model, &w, &expansion);
    if (expansion.silent.count > 0) {
        store_packets(s, &w, &s->states[number]); /* The state now covers more. */
    }
    out->states++;
    for (uint32_t i = 0; i < expansion.next.count; i++) {
        const struct action action = expansion.next.at[i];
        struct world next = w;
        const struct step_result result = world_step(s->model, &next, action);
        if (result.violation != NULL) {
            out->violation = result.violation;
            record_path(s, number, action, out);
            return;
        }
        if (result.is_possible) {
            out->transitions++;
            add_world(s, &next, number, action);
        }
    }
}

static void explore(struct model *m, const struct world *initial, bool wants_shortest,
                    struct search_result *out)
{
    *out = (struct search_result){0};
    struct search s = {.model = m,
                       .wants_shortest = wants_shortest,
                       .states_count = FIRST_STATE,
                       .states_capacity = FIRST_STATE};
    add_world(&s, initial, NO_STATE, (struct action){0});
    s.deepest_from = s.states_count;
    for (uint32_t i = FIRST_STATE; i < s.states_count && out->violation == NULL; i++) {
        if (i == s.deepest_from) {
            s.deepest_from = s.states_count;
            out->depth++;
        }
        if (!s.states[i].is_skipped) {
            expand_state(&s, i, out);
        }
    }
    free(s.states);
    free(s.siblings);
    pool_close(&s.clusters);
    buffer_close(&s.packets);
}

void search_run(struct model *m, const struct world *initial, struct search_result *out)
{
    explore(m, initial, false, out);
    if (out->violation != NULL) {
        explore(m, initial, true, out);
        ASSERT(out->violation != NULL);
    }
}
