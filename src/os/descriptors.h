/* File descriptor budget. Connection limits are derived from RLIMIT_NOFILE so that clients cannot
 * starve storage, peers or child processes. */
#ifndef MK_OS_DESCRIPTORS_H
#define MK_OS_DESCRIPTORS_H

#include <stdint.h>

struct descriptors {
    uint32_t limit;    /* total that was divided */
    uint32_t clients;  /* client connections */
    uint32_t http;     /* HTTP connections */
    uint32_t accepted; /* inbound peer connections, including unauthenticated ones */
    uint32_t sockets;  /* sockets of scripts */
};

/* Raises RLIMIT_NOFILE as needed and permitted, then divides it among the listeners. Call once at
 * startup. */
struct descriptors descriptors_allocate(uint32_t clients_wanted, uint32_t http_wanted);

#endif
