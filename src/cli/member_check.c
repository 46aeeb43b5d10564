#include "cli/member_check.h"

#include "cli/client.h"
#include "cli/credentials.h"
#include "cli/retry.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { QUERY_TIMEOUT_US = 500000, VALID_US = 10000000 };

/* Returns an empty key for an invitation. */
static struct bytes key_of(struct bytes member)
{
    struct reader r = reader_of(view_get(member, "key"));
    return read_str(&r, SIZE_MAX);
}

static bool lists_key(struct bytes members, struct bytes key)
{
    for (uint32_t i = 0; i < view_count(members); i++) {
        if (bytes_equal(key_of(view_at(members, i)), key)) {
            return key.size > 0;
        }
    }
    return false;
}

/* Removes the members whose key is missing from other. */
static void intersect(struct buffer *members, struct bytes other)
{
    struct buffer kept = {0};
    uint32_t count = 0;
    for (uint32_t i = 0; i < view_count(buffer_bytes(members)); i++) {
        struct bytes member = view_at(buffer_bytes(members), i);
        if (lists_key(other, key_of(member))) {
            write_raw(&kept, member);
            count++;
        }
    }
    buffer_clear(members);
    write_array(members, count);
    buffer_add_bytes(members, buffer_bytes(&kept));
    buffer_close(&kept);
}

static void intersect_with_endpoints(struct buffer *members, const struct cli *cli)
{
    const char *rest = credentials_endpoints(cli);
    char endpoint[ADDRESS_TEXT_MAX];
    while (client_next_endpoint(&rest, endpoint)) {
        struct buffer other = {0};
        struct errmsg errmsg = {""};
        enum err e = client_call(cli, endpoint, "members", (struct bytes){0}, QUERY_TIMEOUT_US,
                                 &other, &errmsg);
        if (e == ERR_OK && view_count(buffer_bytes(&other)) > 0) {
            intersect(members, buffer_bytes(&other));
        }
        buffer_close(&other);
    }
}

struct bytes member_check_filter(struct member_check *check, const struct cli *cli,
                                 struct bytes members)
{
    if (cli->trusted == NULL) {
        return members;
    }
    struct buffer claimed = {0};
    buffer_add_bytes(&claimed, members);
    intersect(&claimed, members); /* drops invitations, whose remaining time always changes */
    bool changed = !bytes_equal(buffer_bytes(&claimed), buffer_bytes(&check->claimed));
    buffer_close(&check->claimed);
    check->claimed = claimed;
    if (changed || retry_now_us() >= check->expires_us) {
        buffer_clear(&check->confirmed);
        buffer_add_bytes(&check->confirmed, buffer_bytes(&claimed));
        intersect_with_endpoints(&check->confirmed, cli);
        check->expires_us = retry_now_us() + VALID_US;
    }
    return buffer_bytes(&check->confirmed);
}

void member_check_close(struct member_check *check)
{
    buffer_close(&check->claimed);
    buffer_close(&check->confirmed);
}
