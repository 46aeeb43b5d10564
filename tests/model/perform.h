/* Translates the actions of the model into events for the core of one host. */
#ifndef MK_TESTS_MODEL_PERFORM_H
#define MK_TESTS_MODEL_PERFORM_H

#include "host.h"

/* Performs an action. `packet` is that of a delivery, or NULL. Returns false if the action is not
 * possible in this state, in which case the caller must discard the host's state and the output. */
bool perform_action(struct host *h, struct action action, const struct packet *packet,
                    struct output *out);

#endif
