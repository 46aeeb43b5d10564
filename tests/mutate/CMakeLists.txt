# Checks only that each rule still matches the source. ./do mutate runs the mutations.
add_test(NAME mutate/rules_are_in_place COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/mutate.py --check)
