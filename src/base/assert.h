/* Assertions detect programming errors and are always enabled. Use one condition per ASSERT.
 * Invalid input from disk, the network or Lua must produce an enum err instead. */
#ifndef MK_BASE_ASSERT_H
#define MK_BASE_ASSERT_H

/* Prints a message to stderr and aborts. If the write blocks, the process terminates after one
 * second. */
[[noreturn]] void crash_with(const char *format, ...) __attribute__((format(printf, 1, 2)));
[[noreturn]] void assert_failed(const char *condition, const char *file, int line);

#define ASSERT(condition) \
    (__builtin_expect(!!(condition), 1) ? (void)0 : assert_failed(#condition, __FILE__, __LINE__))

#endif
