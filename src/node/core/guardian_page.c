/* The node's side of the page shared with its guardian (port/guardian_page.h). */
#include <string.h>

#include "base/assert.h"
#include "base/text.h"
#include "node/node_internal.h"

/* Begins a write under a seqlock. An odd sequence number tells readers that the fields are
 * changing. */
static void begin_write(_Atomic uint32_t *seq)
{
    /* The sequence is already odd if the previous process crashed during a write. */
    uint32_t current = atomic_load_explicit(seq, memory_order_relaxed);
    atomic_store_explicit(seq, current | 1, memory_order_relaxed);
    atomic_thread_fence(memory_order_release);
}

static void end_write(_Atomic uint32_t *seq)
{
    uint32_t current = atomic_load_explicit(seq, memory_order_relaxed);
    ASSERT((current & 1) == 1);
    atomic_store_explicit(seq, current + 1, memory_order_release);
}

void guardian_page_write_promise(struct guardian_page *page, const struct raft_promise *promise)
{
    begin_write(&page->promise_seq);
    page->promise.leader = promise->leader;
    page->promise.term = promise->term;
    memcpy(page->promise.incarnation, promise->incarnation.hash, sizeof page->promise.incarnation);
    page->promise.until_us = promise->until_us;
    end_write(&page->promise_seq);
    /* The core has ended the quiet period, because this promise supersedes the lost ones. */
    atomic_store_explicit(&page->quiet_until_us, 0, memory_order_release);
}

bool guardian_page_read_promise(const struct guardian_page *page, struct raft_promise *out)
{
    *out = (struct raft_promise){0};
    if ((atomic_load_explicit(&page->promise_seq, memory_order_acquire) & 1) == 1) {
        /* A torn write also destroyed the previous promise, which may still be in effect. */
        return false;
    }
    out->leader = page->promise.leader;
    out->term = page->promise.term;
    memcpy(out->incarnation.hash, page->promise.incarnation, sizeof out->incarnation.hash);
    out->until_us = page->promise.until_us;
    return true;
}

void guardian_page_set_work(struct node *n, uint64_t work)
{
    struct guardian_page *page = n->ports.page;
    if (work != GUARDIAN_WORK_NONE) {
        atomic_store_explicit(&page->work_start_cpu_us, clock_cpu_us(n->ports.clock),
                              memory_order_relaxed);
    }
    atomic_store_explicit(&page->work, work, memory_order_release);
}

void guardian_page_write_identity(struct node *n)
{
    struct guardian_page *page = n->ports.page;
    begin_write(&page->peers_seq);
    page->node_id = n->id;
    end_write(&page->peers_seq);
}

void guardian_page_write_peers(struct node *n)
{
    struct guardian_page *page = n->ports.page;
    const struct membership *members = members_current(n);
    begin_write(&page->peers_seq);
    page->peers_count = 0;
    for (uint32_t i = 0; i < members->count && page->peers_count < GUARDIAN_PEERS_MAX; i++) {
        const struct membership_member *m = &members->at[i];
        if (m->id == n->id) {
            continue;
        }
        struct guardian_peer *peer = &page->peers[page->peers_count++];
        peer->id = m->id;
        text_copy(peer->name, sizeof peer->name, m->name);
        text_copy(peer->address, sizeof peer->address, address_book_resolve(&n->address_book, m));
    }
    end_write(&page->peers_seq);
}
