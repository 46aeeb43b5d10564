/* Header that `moonkeeper run` adds to its child's requests. It names the lease group (see
 * lease_grant in lua/reference/kv.md) and is also used by scripts/etcd. */
#ifndef MK_WIRE_RUN_HEADER_H
#define MK_WIRE_RUN_HEADER_H

#define RUN_HEADER "Moonkeeper-Run"

#endif
