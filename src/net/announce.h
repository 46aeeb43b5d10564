/* Tells the hosts on a link that an IP address has moved to this host, so that they update their
 * neighbor caches at once. */
#ifndef MK_NET_ANNOUNCE_H
#define MK_NET_ANNOUNCE_H

#include "base/err.h"

struct announcement {
    const char *address;   /* numeric IPv4 or IPv6 address, which the interface must have */
    const char *interface; /* primary or alternative name, such as "eth0" */
};

/* Sends one gratuitous ARP request (RFC 5227 §2.3) or unsolicited neighbor advertisement (RFC 4861
 * §7.2.6). Does nothing on an interface that does not use address resolution. Requires CAP_NET_RAW.
 * Errors: INVALID (not an address, or not an Ethernet interface), NOT_FOUND (the interface does not
 * exist or lacks the address), IO. */
enum err announce_address(const struct announcement *what, struct errmsg *errmsg);

#endif
