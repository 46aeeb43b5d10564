/* Measures the memory that OpenSSL allocates. Allocations never fail because of a limit: a client
 * must not be able to choose which of OpenSSL's error paths run. */
#ifndef MK_NET_TLS_MEMORY_H
#define MK_NET_TLS_MEMORY_H

#include <stdint.h>

/* Installs the allocator. This has no effect once the process has used OpenSSL, which
 * tls_self_test() detects. */
void tls_memory_install(void);
/* Adds what this thread allocates from now on to *bytes, and subtracts what it frees. NULL stops
 * the count. */
void tls_memory_count(int64_t *bytes);

#endif
