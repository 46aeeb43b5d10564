# Included only in the cross-compiled build. See README.md.
math(EXPR same_trace_timeout "120 * ${MK_TIMEOUT_FACTOR}")
add_test(NAME arm64/same_trace
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/same_trace.sh ${CMAKE_BINARY_DIR} build
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(arm64/same_trace PROPERTIES TIMEOUT ${same_trace_timeout})
