/* Test reports in human-readable, TAP and JUnit formats. */
#ifndef MK_SCENARIO_REPORT_H
#define MK_SCENARIO_REPORT_H

#include "scenario/suite.h"

struct report_style {
    bool color;
    bool real;
    uint32_t timeout_scale; /* timeout multiplier; 0 for none */
    bool hashes;            /* print trace hashes */
    bool shows_output;      /* also print the output of tests that pass */
    const char *program;    /* shell-quoted executable name for rerun commands */
};

/* Human-readable output: one line per test and a section per failure. The summary lists the
 * failures again. */
void report_case(const struct suite *s, const struct suite_case *c,
                 const struct report_style *style, struct buffer *out);
void report_summary(const struct suite *s, const struct report_style *style, struct buffer *out);

/* Test Anything Protocol, version 13 (https://testanything.org). */
void report_tap_plan(const struct suite *s, struct buffer *out);
void report_tap_case(const struct suite *s, const struct suite_case *c,
                     const struct report_style *style, struct buffer *out);

/* Writes the whole suite as JUnit XML. */
void report_junit(const struct suite *s, const struct report_style *style, struct buffer *out);

/* Each of the following functions describes one of a test's failures. */

/* Appends the rerun command, e.g. "moonkeeper test FILE --filter 'NAME' --seed 7". */
void report_rerun(const struct suite_case *c, const struct scenario_result *failure,
                  const struct report_style *style, struct buffer *out);
/* Appends the failure message, e.g. "tests/x.lua:12: got 1, expected 2". */
void report_message(const struct scenario_result *failure, struct buffer *out);
/* Appends the test's stack trace, unless it has only one frame. */
void report_trace(const struct scenario_result *failure, struct buffer *out);

#endif
