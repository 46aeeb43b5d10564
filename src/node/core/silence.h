/* Judges a link by how long it has been silent. health/links.c takes the samples. */
#ifndef MK_NODE_CORE_SILENCE_H
#define MK_NODE_CORE_SILENCE_H

#include <stdint.h>

struct node;
struct peer_link;

/* Returns the time between samples, which is also that of the other health checks. */
uint64_t silence_sample_us(const struct node *n);
/* Returns how long a link can be silent before it is considered to have failed. */
uint64_t silence_timeout_us(const struct node *n);
/* Returns the silence of the direction that has been silent for longer. */
uint64_t silence_duration_us(const struct peer_link *link);
bool silence_has_failed(const struct node *n, const struct peer_link *link);
/* Returns true if the status lists the peer as unreachable, even if only as a warning. */
bool silence_is_unreachable(const struct node *n, const struct peer_link *link);

#endif
