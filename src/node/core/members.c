/* Tracks cluster membership. A configuration takes effect when it is appended and is reverted if
 * its entry is truncated (thesis §4.1). */
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "node/node_internal.h"

static void push_config(struct members *m, raft_index index, const struct membership *members)
{
    ARRAY_MAKE_ROOM(m->stack, m->count, m->capacity, 4);
    m->stack[m->count].index = index;
    m->stack[m->count].members = *members;
    m->count++;
}

void members_init(struct node *n)
{
    push_config(&n->members, 0, &(struct membership){.count = 0});
}

void members_close(struct node *n)
{
    free(n->members.stack);
    n->members = (struct members){0};
}

const struct membership *members_current(const struct node *n)
{
    ASSERT(n->members.count > 0);
    return &n->members.stack[n->members.count - 1].members;
}

/* Returns the position in the stack of the configuration that is in effect at index. */
static size_t find_config(const struct members *m, raft_index index)
{
    size_t at = m->count - 1;
    while (at > 0 && m->stack[at].index > index) {
        at--;
    }
    return at;
}

const struct membership *members_at(const struct node *n, raft_index index)
{
    return &n->members.stack[find_config(&n->members, index)].members;
}

void members_replace(struct node *n, raft_index index, const struct membership *members)
{
    n->members.count = 0;
    push_config(&n->members, index, members);
    if (n->started) {
        peers_sync_members(n);
    }
}

enum err members_append(struct node *n, raft_index index, struct bytes payload)
{
    struct membership members;
    enum err e = membership_decode(payload, &members);
    if (e == ERR_OK) {
        push_config(&n->members, index, &members);
        if (n->started) {
            peers_sync_members(n);
        }
    }
    return e;
}

void members_append_received(struct node *n, raft_index index, struct bytes body)
{
    struct entry entry;
    enum err e = entry_decode(body, &entry);
    ASSERT(e == ERR_OK); /* Validated by raft_message_decode(). */
    e = members_append(n, index, entry.payload);
    ASSERT(e == ERR_OK);
}

void members_truncate(struct node *n, raft_index from)
{
    size_t before = n->members.count;
    while (n->members.count > 1 && n->members.stack[n->members.count - 1].index >= from) {
        n->members.count--;
    }
    if (n->members.count != before && n->started) {
        peers_sync_members(n);
    }
}

void members_compact(struct node *n, raft_index index)
{
    struct members *m = &n->members;
    const size_t superseded = find_config(m, index);
    m->count -= superseded;
    memmove(m->stack, m->stack + superseded, m->count * sizeof *m->stack);
}

const struct membership *members_committed(const struct node *n)
{
    return &n->members.stack[0].members;
}

const char *members_name(const struct node *n, raft_id id)
{
    const struct membership_member *m = membership_find(members_current(n), id);
    if (m == NULL) {
        m = membership_find(&n->roster.received.members, id);
    }
    return m != NULL ? m->name : "";
}

const char *members_address(const struct node *n, raft_id id)
{
    const struct membership_member *m = membership_find(members_current(n), id);
    return m != NULL ? address_book_resolve(&n->address_book, m) : "";
}

bool node_has_member_key(const struct node *n, const uint8_t key[MEMBER_KEY_BYTES])
{
    const struct membership *members = members_current(n);
    for (uint32_t i = 0; i < members->count; i++) {
        if (membership_has_key(&members->at[i], key)) {
            return node_check_key(n, 0, key) == ERR_OK; /* The roster may know of its removal. */
        }
    }
    return false;
}
