/* Distinguishes a restarted member from a clone, which has the same ID and key.
 *
 * The member is the process that answers at the registered address. An inbound connection from any
 * other incarnation is held, unread, until the outbound link reaches that incarnation. Its hello is
 * answered first, because the other side may be verifying this node at the same time.
 *
 * If the outbound link is up, it is pinged. After a restart the ping breaks the link, which is then
 * redialed. A reply proves that two processes are running. */
#include "net/peer/links_internal.h"

#include <string.h>

/* How long a duplicate is reported after its rejection. It retries about once per second, so the
 * report lasts for as long as it runs. */
enum { REPORT_US = 5000000 };

static bool same_incarnation(const struct raft_incarnation *a, const struct raft_incarnation *b)
{
    return memcmp(a->hash, b->hash, sizeof a->hash) == 0;
}

bool dial_back_is_required(const struct link_in *i)
{
    const struct link_out *o = links_find(i->links, i->peer.node_id);
    return o != NULL && !same_incarnation(&o->dial_back.verified, &i->peer.incarnation);
}

enum err dial_back_judge(const struct link_in *i, enum err verdict, struct errmsg *errmsg)
{
    struct link_out *o = links_find(i->links, i->peer.node_id);
    /* The node reports CORRUPT for a peer whose log lacks entries that the member has
     * acknowledged. */
    const bool has_outdated_log = verdict == ERR_CORRUPT;
    if (verdict != ERR_OK && !has_outdated_log) {
        return verdict;
    }
    const bool is_member_running = o != NULL && o->state == LINK_UP && !link_out_is_moving(o);
    if (!is_member_running || !dial_back_is_required(i)) {
        return verdict;
    }
    struct dial_back *d = &o->dial_back;
    if (!same_incarnation(&d->duplicate, &i->peer.incarnation)) {
        /* The peer is held for verification. A clone's log is usually outdated, and rejecting it
         * for that reason would hide the duplicate. If the peer turns out to be the real member,
         * the outbound handshake checks its log again. */
        return ERR_OK;
    }
    char source[ADDRESS_TEXT_MAX];
    d->report_until_us = links_now_us(i->links) + REPORT_US;
    err_format(&d->report, ERR_CONFLICT,
               "a second process claims to be %s, from %s, but the member is still running at %s. "
               "Stop the second process, which uses a copy of the data directory",
               o->name, socket_address_text(&i->source, source), o->address);
    *errmsg = d->report;
    return ERR_CONFLICT;
}

void dial_back_connected(struct link_out *o, const struct raft_incarnation *incarnation)
{
    o->dial_back = (struct dial_back){.verified = *incarnation};
    struct link_in *i, *next, *newest = NULL;
    for (i = TAILQ_FIRST(&o->links->inbound); i != NULL; i = next) {
        next = TAILQ_NEXT(i, entry);
        if (i->peer.node_id != o->peer) {
            continue;
        }
        bool matches = same_incarnation(incarnation, &i->peer.incarnation);
        if (i->state == LINK_IN_UP && !matches) {
            link_in_close(i); /* That process is no longer the member. */
        } else if (i->state == LINK_IN_VERIFYING && matches) {
            newest = i;
        }
    }
    if (newest != NULL) {
        link_in_admit(newest);
    }
}

void dial_back_ping_replied(struct link_out *o, uint64_t sent_us)
{
    struct link_in *i, *next;
    for (i = TAILQ_FIRST(&o->links->inbound); i != NULL; i = next) {
        next = TAILQ_NEXT(i, entry);
        bool is_held = i->state == LINK_IN_VERIFYING && i->peer.node_id == o->peer;
        /* Only a ping that was sent after the hello shows that the verified process outlived it. */
        if (is_held && i->received_us <= sent_us) {
            /* Report the duplicate only if it connects again, because this may be a delayed hello
             * from a process that has exited. */
            o->dial_back.duplicate = i->peer.incarnation;
            link_in_close(i);
        }
    }
}

const char *dial_back_report(const struct link_out *o)
{
    return links_now_us(o->links) < o->dial_back.report_until_us ? o->dial_back.report.text : NULL;
}
