#include "node/membership/member_list.h"

#include <stdio.h>
#include <string.h>

#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/writer.h"

/* Formats a key in hexadecimal. An absent key yields "". */
static const char *key_text(const uint8_t key[MEMBER_KEY_BYTES], char out[2 * MEMBER_KEY_BYTES + 1])
{
    static const uint8_t none[MEMBER_KEY_BYTES];
    out[0] = 0;
    if (memcmp(key, none, sizeof none) == 0) {
        return out;
    }
    for (size_t i = 0; i < MEMBER_KEY_BYTES; i++) {
        snprintf(out + 2 * i, 3, "%02x", key[i]);
    }
    return out;
}

static void put_member(struct node *n, struct buffer *out, const struct membership_member *m)
{
    char key[2 * MEMBER_KEY_BYTES + 1];
    struct open_map map = map_begin(out);
    write_text_field(out, "id", m->name);
    write_text_field(out, "peer", address_book_resolve(&n->address_book, m));
    write_text_field(out, "client", peers_client_address(n, m->id));
    write_text_field(out, "http", peers_http_address(n, m->id));
    write_bool_field(out, "voter", m->voter);
    write_text_field(out, "key", key_text(m->key, key));
    write_text(out, "invited");
    write_nil(out);
    map_end(map);
}

/* Writes an invitation, omitting its token. */
static void put_invitation(struct node *n, struct buffer *out,
                           const struct membership_invitation *invitation)
{
    int64_t left_ms = invitation->expires_ms - node_cluster_time_ms(n);
    bool has_token = membership_has_token(invitation);
    struct open_map map = map_begin(out);
    write_text_field(out, "id", invitation->name);
    write_text_field(out, "peer", invitation->address);
    write_text_field(out, "client", "");
    write_text_field(out, "http", "");
    write_bool_field(out, "voter", false);
    write_text_field(out, "key", "");
    write_text(out, "invited"); /* Remaining uses and lifetime; zeros if there is no token. */
    struct open_map invited = map_begin(out);
    write_u64_field(out, "hosts", has_token ? invitation->uses : 0);
    write_u64_field(out, "left_ms", has_token && left_ms > 0 ? (uint64_t)left_ms : 0);
    map_end(invited);
    map_end(map);
}

void member_list_write(struct node *n, struct buffer *out)
{
    const struct membership *members = members_current(n);
    write_array(out, members->count);
    for (uint32_t i = 0; i < members->count; i++) {
        put_member(n, out, &members->at[i]);
    }
}

void member_list_write_all(struct node *n, struct buffer *out)
{
    const struct membership *members = members_current(n);
    /* A removed node omits itself, although it may never receive the entry that removes it. */
    const struct membership_member *removed =
        n->is_removed ? membership_find(members, n->id) : NULL;
    const uint32_t listed = removed != NULL ? members->count - 1 : members->count;
    write_array(out, listed + members->invited_count);
    for (uint32_t i = 0; i < members->count; i++) {
        if (&members->at[i] != removed) {
            put_member(n, out, &members->at[i]);
        }
    }
    for (uint32_t i = 0; i < members->invited_count; i++) {
        put_invitation(n, out, &members->invited[i]);
    }
}
