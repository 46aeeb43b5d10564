#include "base/min.h"
#include "node/node_internal.h"

enum { SAMPLE_US_MIN = 500000, HEARTBEATS_PER_SAMPLE = 5, SILENT_SAMPLES_MAX = 8 };

uint64_t silence_sample_us(const struct node *n)
{
    return max_u64(SAMPLE_US_MIN, HEARTBEATS_PER_SAMPLE * n->options.raft.heartbeat_us);
}

uint64_t silence_timeout_us(const struct node *n)
{
    return max_u64(SILENT_SAMPLES_MAX * silence_sample_us(n), 2 * n->options.raft.election_max_us);
}

uint64_t silence_duration_us(const struct peer_link *link)
{
    return max_u64(link->health.inbound_silence_us, link->health.outbound_silence_us);
}

bool silence_has_failed(const struct node *n, const struct peer_link *link)
{
    return silence_duration_us(link) >= silence_timeout_us(n);
}

bool silence_is_unreachable(const struct node *n, const struct peer_link *link)
{
    struct transport_error error;
    return transport_find_error(n->ports.transport, link->id, &error) ||
           silence_has_failed(n, link);
}
