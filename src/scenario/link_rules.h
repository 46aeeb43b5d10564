/* Decides how frames are treated on a directed link between real processes, based on c:drop() and
 * c:delay() rules and the link's baseline quality. proxy.h applies the decisions. */
#ifndef MK_SCENARIO_LINK_RULES_H
#define MK_SCENARIO_LINK_RULES_H

#include <stdbool.h>
#include <stdint.h>

#include "base/rng.h"
#include "scenario/target.h"

enum { LINK_RULES_MAX = 8, LINK_COPIES_MAX = 2 };

/* Baseline link behavior. Probabilities are per frame. */
struct link_quality {
    uint64_t latency_min_us, latency_max_us;
    double loss, duplicate, reorder;
    uint64_t reorder_min_us, reorder_max_us; /* extra delay of a reordered frame */
};

struct link_rules {
    struct link_quality quality;
    struct rng rng;
    struct target_drop drops[LINK_RULES_MAX]; /* at most one for each type of message */
    uint32_t drops_count;
    struct target_delay delays[LINK_RULES_MAX];
    uint32_t delays_count;
};

void link_rules_init(struct link_rules *r, const struct link_quality *quality, uint64_t seed);
/* Adds a rule, overriding earlier rules for the same types. A probability of 0 removes the earlier
 * rules without adding a new one. */
void link_rules_drop(struct link_rules *r, const struct target_drop *rule);
void link_rules_delay(struct link_rules *r, const struct target_delay *rule);
/* Removes all rules, restoring the baseline behavior. */
void link_rules_heal(struct link_rules *r);

/* Delivery parameters of a frame. Order is preserved within each stream. Stream 0 has the frames
 * with the baseline latency, and stream i + 1 has the frames that delays[i] always delays. */
struct link_delivery {
    uint64_t delay_us;
    int stream; /* LINK_UNORDERED allows reordering */
};
enum { LINK_UNORDERED = -1, LINK_STREAMS = LINK_RULES_MAX + 1 };

/* Returns the number of copies to deliver (0 to drop the frame) and fills in their parameters. */
uint32_t link_rules_decide(struct link_rules *r, enum target_message type,
                           struct link_delivery out[LINK_COPIES_MAX]);
/* Returns baseline delivery parameters, used for pings, exit proofs and handshakes. */
struct link_delivery link_rules_baseline(struct link_rules *r);

/* Returns the message type of a peer frame. */
enum target_message link_message_type(struct bytes frame);

#endif
