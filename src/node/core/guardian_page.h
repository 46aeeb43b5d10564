/* Node-side access to the guardian page. Private to src/node. */
#ifndef MK_NODE_CORE_GUARDIAN_PAGE_H
#define MK_NODE_CORE_GUARDIAN_PAGE_H

#include "port/guardian_page.h"
#include "raft/raft.h"

struct node;

void guardian_page_write_promise(struct guardian_page *page, const struct raft_promise *promise);
/* Reads the last promise. Returns false and zeroes *out if a crash interrupted its write. */
bool guardian_page_read_promise(const struct guardian_page *page, struct raft_promise *out);
/* Records the start of state machine activity (enum guardian_work). GUARDIAN_WORK_NONE marks its
 * end. */
void guardian_page_set_work(struct node *n, uint64_t work);
/* Updates the activity within a batch, without reading the CPU clock. */
static inline void guardian_page_update_work(struct guardian_page *page, uint64_t work)
{
    atomic_store_explicit(&page->work, work, memory_order_relaxed);
}
/* Returns true if the guardian has recorded a crash in the wake() function of a state machine. */
static inline bool guardian_page_has_wake_crash(const struct guardian_page *page)
{
    return page->crashes.wakes > 0;
}
/* These publish this node's ID, and the IDs, names and addresses of the other members. */
void guardian_page_write_identity(struct node *n);
void guardian_page_write_peers(struct node *n);

#endif
