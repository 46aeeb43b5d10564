# The reader of history files, and the program that checks such a file for linearizability.
add_library(mk_history_file STATIC history_file.c)
target_include_directories(mk_history_file PUBLIC ${CMAKE_SOURCE_DIR}/tests)
target_link_libraries(mk_history_file PUBLIC mk_checker)

add_executable(check_history main.c)
target_link_libraries(check_history PRIVATE mk_history_file mk_cli)
set_target_properties(check_history PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR})
