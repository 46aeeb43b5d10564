/* Parses histories with one event per line, in Jepsen log or EDN format:
 *
 *   INFO jepsen.util - 3 :invoke :cas [1 4]
 *   {:process 3, :type :invoke, :f :append, :key "a", :value "x"}
 *
 * A Jepsen log describes one register with :read, :write VALUE and :cas [EXPECTED VALUE]. EDN adds
 * keys, :get, :put and :append. Each :invoke is followed by :ok, :fail (no effect) or :info
 * (unknown). :nemesis lines are skipped. Values are stored as text, without quotes. */
#ifndef MK_HISTORY_HISTORY_FILE_H
#define MK_HISTORY_HISTORY_FILE_H

#include "base/bytes.h"
#include "base/err.h"
#include "checker/history.h"

enum history_format { HISTORY_JEPSEN_LOG, HISTORY_EDN_MAPS };

/* Parses text, using one-based line numbers as event positions. On success the caller owns *out,
 * and *format is the detected format. Errors: ERR_INVALID, ERR_TOO_LARGE. */
enum err history_parse(struct bytes text, struct history **out, enum history_format *format,
                       struct errmsg *errmsg);

#endif
