/* Fault-injecting proxy for one directed link between real nodes. A node and its guardian connect
 * to the proxy instead of the peer (start --test-dial). The proxy counts frames and forwards,
 * drops, delays or duplicates them.
 *
 * The forward lane carries handshakes, messages, pings and exit proofs; the reverse lane carries
 * handshake and ping replies. Rules apply only to messages. Cutting a lane blocks it without
 * closing the connection: as with TCP retransmission, data is held until the lane reopens or an
 * endpoint disconnects. */
#ifndef MK_SCENARIO_REAL_PROXY_H
#define MK_SCENARIO_REAL_PROXY_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "base/log.h"
#include "net/address.h"
#include "os/loop.h"
#include "scenario/link_rules.h"

struct proxy;

/* Starts a proxy on an ephemeral port. target must be a numeric peer address. Errors: see
 * address_listen(). */
enum err proxy_open(struct loop *loop, const struct address *target,
                    const struct link_quality *quality, uint64_t seed, const struct log *log,
                    struct proxy **out, struct errmsg *errmsg);
/* Accepts NULL. */
void proxy_close(struct proxy *p);
const struct address *proxy_address(const struct proxy *p);

/* Sets whether each direction is blocked. */
void proxy_cut(struct proxy *p, bool forward, bool reverse);
void proxy_drop(struct proxy *p, const struct target_drop *rule);
void proxy_delay(struct proxy *p, const struct target_delay *rule);
/* Removes drop and delay rules, but not cuts. */
void proxy_heal(struct proxy *p);
/* Closes all connections, as if one of the endpoints had been power-cycled. */
void proxy_reset(struct proxy *p);

/* Returns totals for received messages of these types (enum target_message), including dropped
 * messages. */
struct target_rpcs proxy_rpcs(const struct proxy *p, unsigned types);
/* Returns the number of open connections. */
uint32_t proxy_connections(const struct proxy *p);

#endif
