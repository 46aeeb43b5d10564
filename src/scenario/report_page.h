/* The HTML report of `moonkeeper test --report`. The page consists of the files in page/ and the
 * results as JSON; the browser draws everything else. */
#ifndef MK_SCENARIO_REPORT_PAGE_H
#define MK_SCENARIO_REPORT_PAGE_H

#include "scenario/report.h"

/* Writes a page with the failures of a suite or, if there are none, the first run of each test. The
 * suite must have run with suite_options.records. In simulation, the bytes depend only on the tests
 * and seeds. Errors: see scenario_file_write(). */
enum err report_page_write(const struct suite *s, const struct report_style *style,
                           const char *path, struct errmsg *errmsg);
/* Writes the page for other MessagePack data; see showTrace() in page/main.js. */
enum err report_page_write_data(struct bytes data, const char *path, struct errmsg *errmsg);

#endif
