/* Tracks the hosts from which nodes outside this cluster connect to the peer port.
 *
 * A single attempt is normal: a new member may connect before this node has learned its key. A host
 * is therefore listed only while its attempts persist. The senders are not authenticated, so the
 * table has a fixed size and stores nothing but their addresses. */
#ifndef MK_NET_PEER_FOREIGN_HOSTS_H
#define MK_NET_PEER_FOREIGN_HOSTS_H

#include <stdint.h>

#include "base/bytes.h"
#include "net/address.h"

enum {
    FOREIGN_HOSTS_MAX = 8,
    /* How long a host must keep trying to connect before it is listed. */
    FOREIGN_PERSIST_US = 3000000,
    FOREIGN_FORGET_US = 5000000, /* A rejected node retries about once per second. */
};

struct foreign_host {
    char host[ADDRESS_HOST_MAX + 1];
    uint64_t first_us, last_us; /* Monotonic times of the first and the latest attempt. */
};

/* A zeroed table is empty. */
struct foreign_hosts {
    struct foreign_host at[FOREIGN_HOSTS_MAX];
};

/* Records an attempt from an IP address. Ignores a new host while the table is full. */
void foreign_hosts_record(struct foreign_hosts *table, const char *host, uint64_t now_us);
/* Appends a comma-separated list of the hosts that keep trying to connect. */
void foreign_hosts_list(const struct foreign_hosts *table, uint64_t now_us, struct buffer *out);

#endif
