/* The length-prefixed messages of gRPC. */
#ifndef MK_WIRE_GRPC_MESSAGE_H
#define MK_WIRE_GRPC_MESSAGE_H

#include "base/bytes.h"

enum { GRPC_PREFIX_BYTES = 5 }; /* compression flag and message length */

/* Returns the size that the first message declares, or 0 if its prefix is incomplete. */
size_t grpc_message_size(struct bytes messages);
/* Removes the first message, which must be complete, and returns it without its prefix. */
struct bytes grpc_message_take(struct bytes *messages);

#endif
