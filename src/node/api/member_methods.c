/* Methods that list and change the cluster members. */
#include <string.h>

#include "auth/token.h"
#include "node/api/handlers.h"
#include "node/node_internal.h"

enum {
    DEFAULT_INVITATION_MINUTES = 24 * 60,
    INVITATION_MINUTES_MAX = 366 * 24 * 60,
};

void method_members(const struct call *c, struct params *p)
{
    (void)p;
    struct buffer out = {0};
    member_list_write_all(c->n, &out);
    call_reply_buffer(c, &out);
}

/* Reads a non-empty string of at most size - 1 bytes that contains no NUL. out must be zeroed,
 * because no terminator is added. */
static void next_text(struct params *p, char *out, size_t size)
{
    struct bytes text = params_text(p, size - 1);
    if (text.size > 0 && memchr(text.data, 0, text.size) == NULL) {
        memcpy(out, text.data, text.size);
    } else {
        reader_fail(&p->r, ERR_INVALID);
    }
}

/* Reads an optional hash. out is unchanged if it is missing. */
static void next_hash(struct params *p, uint8_t out[MEMBER_KEY_BYTES])
{
    if (params_next(p)) {
        read_fixed_bin(&p->r, out, MEMBER_KEY_BYTES);
    }
}

/* Reads the timeout, which is the last parameter of every change, and starts the change if all
 * parameters were valid. */
static void change_members(const struct call *c, struct params *p,
                           const struct member_change *change)
{
    struct change_request q = {.change = *change,
                               .method = c->method->name,
                               .params = c->params,
                               .reply = c->caller->reply,
                               .ctx = c->caller->ctx};
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p)) {
        call_reject_params(c, NULL);
        return;
    }
    change_begin(c->n, &q);
}

void method_members_add(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_ADD};
    next_text(p, change.name, sizeof change.name);
    next_text(p, change.address, sizeof change.address);
    change_members(c, p, &change);
}

void method_members_update(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_UPDATE};
    next_text(p, change.name, sizeof change.name);
    next_text(p, change.address, sizeof change.address);
    change_members(c, p, &change);
}

void method_members_promote(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_PROMOTE};
    next_text(p, change.name, sizeof change.name);
    change_members(c, p, &change);
}

void method_members_remove(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_REMOVE};
    next_text(p, change.name, sizeof change.name);
    change_members(c, p, &change);
}

/* Reads a token lifetime in minutes and returns the expiration in cluster time. */
static int64_t next_expiration_ms(const struct call *c, struct params *p)
{
    uint64_t minutes = params_next(p) ? read_u64(&p->r) : DEFAULT_INVITATION_MINUTES;
    if (minutes > INVITATION_MINUTES_MAX) {
        reader_fail(&p->r, ERR_INVALID);
        return 0;
    }
    return node_cluster_time_ms(c->n) + (int64_t)minutes * 60 * 1000;
}

void method_members_replace(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_REPLACE};
    next_text(p, change.name, sizeof change.name);
    next_hash(p, change.token);
    change.expires_ms = next_expiration_ms(c, p);
    change_members(c, p, &change);
}

void method_members_invite(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_INVITE};
    next_text(p, change.name, sizeof change.name);
    next_hash(p, change.token);
    change.uses = params_next(p) ? read_u32_max(&p->r, RAFT_MEMBERS_MAX) : 1;
    if (change.uses == 0) {
        reader_fail(&p->r, ERR_INVALID);
    }
    change.expires_ms = next_expiration_ms(c, p);
    change_members(c, p, &change);
}

/* The first parameter is an invitation ID that was already authenticated (daemon/invitation.h). */
void method_members_join(const struct call *c, struct params *p)
{
    struct member_change change = {.kind = MEMBER_CHANGE_JOIN};
    struct bytes invitation_id = params_text(p, TOKEN_TEXT_MAX);
    change.id = params_optional_u64(p);
    if (params_next(p)) {
        read_text(&p->r, change.address, sizeof change.address);
    }
    next_hash(p, change.key);
    struct bytes name = params_optional_text(p, MEMBER_NAME_MAX);
    const bool name_has_nul = name.size > 0 && memchr(name.data, 0, name.size) != NULL;
    if (change.id == 0 || name_has_nul) {
        reader_fail(&p->r, ERR_INVALID);
    } else if (name.size > 0) {
        memcpy(change.name, name.data, name.size);
    }
    token_hash(invitation_id, change.token);
    change_members(c, p, &change);
}
