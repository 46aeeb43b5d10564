/* POSIX shell quoting. */
#ifndef MK_BASE_SHELL_WORD_H
#define MK_BASE_SHELL_WORD_H

#include "base/bytes.h"

/* Appends text as a single shell word, quoting it if necessary. */
void shell_word_add(struct buffer *out, const char *text);

#endif
