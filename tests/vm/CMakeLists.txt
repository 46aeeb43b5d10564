# Exhausts the resources of a virtual machine: ./do test --vm
add_test(NAME vm/pressure COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/pressure.py $<TARGET_FILE:moonkeeper>)
set_tests_properties(vm/pressure PROPERTIES TIMEOUT 5400 SKIP_RETURN_CODE 77 LABELS vm RUN_SERIAL ON)
