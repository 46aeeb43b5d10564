/* Fuzzes the log entry and membership decoders. Accepted input must round-trip. */
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "wire/entry.h"
#include "wire/membership.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void check_entry(struct bytes input)
{
    struct entry e, decoded;
    if (entry_decode(input, &e) != ERR_OK) {
        return;
    }
    struct buffer b = {0};
    entry_encode(&e, &b);
    ASSERT(entry_decode(buffer_bytes(&b), &decoded) == ERR_OK);
    ASSERT(entry_peek_kind(buffer_bytes(&b)) == e.kind);
    ASSERT(bytes_equal(e.machine, decoded.machine));
    ASSERT(bytes_equal(e.payload, decoded.payload));
    ASSERT(memcmp(e.session, decoded.session, sizeof e.session) == 0);
    ASSERT(e.seq == decoded.seq);
    ASSERT(e.cluster_time_ms == decoded.cluster_time_ms);
    ASSERT(e.wall_ms == decoded.wall_ms);
    buffer_close(&b);
}

static void check_membership(struct bytes input)
{
    struct membership m, decoded;
    if (membership_decode(input, &m) != ERR_OK) {
        return;
    }
    ASSERT(m.count <= RAFT_MEMBERS_MAX);
    struct buffer b = {0};
    membership_encode(&m, &b);
    ASSERT(membership_decode(buffer_bytes(&b), &decoded) == ERR_OK);
    ASSERT(decoded.count == m.count);
    for (uint32_t i = 0; i < m.count; i++) {
        ASSERT(membership_find(&decoded, m.at[i].id) == &decoded.at[i]);
        ASSERT(membership_find_name(&decoded, m.at[i].name) == &decoded.at[i]);
    }
    buffer_close(&b);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    check_entry(bytes_of(data, size));
    check_membership(bytes_of(data, size));
    return 0;
}
