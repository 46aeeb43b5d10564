#include "node/requests/renewal_notices.h"

#include <string.h>

#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

/* Notices share a queue with heartbeats, which they must not delay on a link that is already slow.
 * These limits allow about 100 KiB per second. */
enum { PERIOD_US = 250000, PERIOD_BYTES_MAX = 26 << 10, NOTICE_OVERHEAD_BYTES = 60 };
enum { RESULT_BYTES_MAX = 512 }; /* Enough for a combined renewal whose leases are all missing. */

void renewal_notices_on_forwarded(struct node *n, raft_id from, const struct entry *e)
{
    /* If seq is 0, the field `session` holds an idempotency key instead. */
    struct peer_link *peer = e->seq != 0 ? peers_find(n, from) : NULL;
    if (peer != NULL) {
        memcpy(peer->renewal_notices.session, e->session, sizeof e->session);
    }
}

static struct peer_link *find_proposer(const struct node *n, const struct entry *e)
{
    for (uint32_t i = 0; i < n->peers.links_count; i++) {
        struct peer_link *peer = n->peers.links[i];
        if (memcmp(peer->renewal_notices.session, e->session, sizeof e->session) == 0) {
            return peer;
        }
    }
    return NULL;
}

/* Returns true for a successful renewal of one lease, whose result has ttl_ms, or for a combined
 * renewal, whose result has the list `missing`.
 *
 * The end of a lease is not reported early, because its holder would still see the lease's keys. A
 * combined renewal is safe to report, because its sender asks again about each missing lease. */
static bool has_extended_lease(const struct entry *e, struct bytes result)
{
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(e->payload, &origin));
    read_array(&r);
    return bytes_is(e->machine, "kv") && bytes_is(read_str_or_bin(&r, SIZE_MAX), "lease_keep") &&
           (view_u64(result, "ttl_ms") > 0 || view_get(result, "missing").size > 0);
}

/* Counts a notice against the limit of the current period. Returns false if it exceeds the
 * limit. */
static bool take_allowance(struct renewal_notices *notices, struct bytes result, uint64_t now_us)
{
    if (now_us >= notices->period_end_us) {
        notices->period_end_us = now_us + PERIOD_US;
        notices->size_bytes = 0;
    }
    notices->size_bytes += NOTICE_OVERHEAD_BYTES + result.size;
    return notices->size_bytes <= PERIOD_BYTES_MAX;
}

void renewal_notices_on_applied(struct node *n, const struct entry *e, struct bytes result)
{
    if (e->seq == 0 || result.size > RESULT_BYTES_MAX || !node_is_leader(n) ||
        divergence_is_active(&n->divergence)) {
        return;
    }
    struct peer_link *peer = find_proposer(n, e);
    if (peer == NULL || !transport_is_congested(n->ports.transport, peer->id) ||
        !has_extended_lease(e, result)) {
        return;
    }
    if (!take_allowance(&peer->renewal_notices, result, node_now(n))) {
        return;
    }
    struct buffer params = {0};
    write_array(&params, 3);
    write_bin(&params, bytes_of(e->session, sizeof e->session));
    write_u64(&params, e->seq);
    write_raw(&params, result);
    peer_rpc_notify_urgently(n, peer->id, "renewed", buffer_bytes(&params));
    buffer_close(&params);
}

void renewal_notices_receive(struct node *n, raft_id from, struct bytes params)
{
    (void)from;
    uint8_t session[ENTRY_SESSION_BYTES];
    struct reader r = reader_of(params);
    read_array_of(&r, 3);
    read_fixed_bin(&r, session, sizeof session);
    const uint64_t seq = read_u64(&r);
    const struct bytes result = read_raw(&r);
    struct pending *x = reader_end(&r) == ERR_OK ? pending_find(&n->proposals, session, seq) : NULL;
    if (x != NULL && x->is_renewal) {
        pending_reply(n, x, &(struct node_reply){.result = result});
    }
}
