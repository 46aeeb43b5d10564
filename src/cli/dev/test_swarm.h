/* Progress and result output for `moonkeeper test --swarm`. */
#ifndef MK_CLI_DEV_TEST_SWARM_H
#define MK_CLI_DEV_TEST_SWARM_H

#include <stdbool.h>

#include "cli/cli.h"
#include "scenario/swarm_suite.h"

enum { TEST_SWARM_SEEDS = 500, TEST_SWARM_FAILS_MAX = 10 };

/* Runs the swarm, overriding the done, ctx and fails_max fields of options. If knobs is set, also
 * prints the generated parameters. */
int test_swarm(struct cli *cli, const struct swarm_suite_options *options, bool knobs);

#endif
