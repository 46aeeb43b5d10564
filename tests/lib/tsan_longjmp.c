/* Linked into every executable of a ThreadSanitizer build. Debian's hardened liblua raises errors
 * with __longjmp_chk, which ThreadSanitizer does not intercept. Without this wrapper, each Lua
 * error leaks shadow stack frames until the shadow stack overflows. */
#include <setjmp.h>

_Noreturn void __longjmp_chk(jmp_buf environment, int value);

__attribute__((visibility("default"))) _Noreturn void __longjmp_chk(jmp_buf environment, int value)
{
    longjmp(environment, value); /* intercepted */
}
