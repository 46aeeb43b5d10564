/* Safety assertion for simulated clusters. Include after cmocka.h. */
#ifndef TESTS_UNIT_SIM_ASSERT_SAFE_H
#define TESTS_UNIT_SIM_ASSERT_SAFE_H

#include <stdio.h>

#include "sim/cluster.h"

/* Fails the test and prints the cluster's report if an invariant was violated. */
static inline void assert_safe(struct cluster *c)
{
    struct buffer text = {0};
    cluster_report(c, &text);
    if (text.size > 0) {
        fprintf(stderr, "%s", buffer_text(&text));
    }
    assert_int_equal(text.size, 0);
    buffer_close(&text);
}

#endif
