/* Records a test's kv operations for the linearizability checker.
 *
 * The checker knows only get, set and delete. A successful conditional set or delete counts as a
 * write, and a failed one as a no-op. Local reads are ignored. A key that a transaction, create,
 * delete_range or expiration can change is excluded, with all of its calls. If scripts may write,
 * the history is incomplete and is checked only on request. */
#ifndef MK_SCENARIO_TEST_HISTORY_H
#define MK_SCENARIO_TEST_HISTORY_H

#include <stdbool.h>
#include <stdint.h>

#include "node/node.h"

struct test_history;

struct test_history *test_history_new(void);
/* Accepts NULL. */
void test_history_free(struct test_history *h);

/* Records an invocation. Returns an ID for test_history_end(), or TEST_HISTORY_NONE if the call is
 * not tracked. Any call may exclude keys from the check. */
#define TEST_HISTORY_NONE UINT32_MAX
uint32_t test_history_begin(struct test_history *h, const char *method, struct bytes params,
                            uint64_t now_us);
/* Records the reply. Accepts TEST_HISTORY_NONE. */
void test_history_end(struct test_history *h, uint32_t number, const struct node_reply *reply,
                      uint64_t now_us);

/* Returns false, with an explanation, if the history is not linearizable or exceeds the checker's
 * limits. */
bool test_history_check(const struct test_history *h, struct buffer *explanation);

#endif
