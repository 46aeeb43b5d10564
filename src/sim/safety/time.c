/* Checks that cluster time never advances faster than the drift bound allows over any interval,
 * regardless of leader changes and wall clocks. This ensures that leases and sessions never expire
 * early. */
#include "base/min.h"
#include "sim/safety/internal.h"

enum { ROUNDING_US = 100 }; /* tolerance for rounding in the clocks */

void safety_time_check(struct safety *s, uint32_t host)
{
    if (!s->options.leases) {
        return;
    }
    for (uint32_t i = 0; i < s->options.hosts; i++) {
        if (s->hosts[i].node != NULL) {
            s->elapsed_us = max_u64(s->elapsed_us, node_cluster_time_us(s->hosts[i].node));
        }
    }
    uint64_t allowed_us = world_now_us(s->world) * (1000 + s->options.drift_permille) / 1000;
    /* Cluster time was too fast over some interval exactly if its lead over the fastest allowed
     * clock has grown since an earlier moment. It suffices to compare with the smallest lead. */
    int64_t ahead_us = (int64_t)s->elapsed_us - (int64_t)allowed_us;
    if (ahead_us > s->min_lead_us + ROUNDING_US) {
        safety_fail(s, host, "cluster time respects the drift bound",
                    "cluster time advanced %lld us more than the fastest allowed clock",
                    (long long)(ahead_us - s->min_lead_us));
    }
    if (ahead_us < s->min_lead_us) {
        s->min_lead_us = ahead_us;
    }
}
