# Included only in the cross-compiled build. See ../README.md.
# qemu-user 7.2 rejects PR_SET_CHILD_SUBREAPER, which guardians and supervisors need, so
# tests/real/ and the unit tests with the label "unsupported" are omitted.
math(EXPR same_trace_timeout "120 * ${MK_TIMEOUT_FACTOR}")
add_test(NAME arm64/same_trace
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/same_trace.sh ${CMAKE_BINARY_DIR} build
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(arm64/same_trace PROPERTIES TIMEOUT ${same_trace_timeout})
