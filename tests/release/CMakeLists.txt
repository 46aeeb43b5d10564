add_test(NAME release/check COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/test_check.py)
set_tests_properties(release/check PROPERTIES TIMEOUT ${unit_timeout} LABELS slow)
