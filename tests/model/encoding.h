/* Encodes hosts and packets as strings of bytes, by which the search stores and compares them. An
 * encoding contains no addresses, padding or unused array elements, so equal states have equal
 * encodings. */
#ifndef MK_TESTS_MODEL_ENCODING_H
#define MK_TESTS_MODEL_ENCODING_H

#include "host.h"

/* These append to out, and do not change their first argument. */
void encode_host(struct host *h, struct buffer *out);
void encode_packet(struct packet *packet, struct buffer *out);
/* Overwrites the state of an initialized host. */
void decode_host(struct bytes encoded, struct host *h);

#endif
