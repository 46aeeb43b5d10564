# Writes the generated references for the package and the site, as Markdown files:
#
#     cmake -Dbinary=MOONKEEPER -Doutput=DIRECTORY -P write_reference.cmake
cmake_policy(VERSION 4.4)
file(MAKE_DIRECTORY ${output})

execute_process(COMMAND ${binary} manual markdown OUTPUT_FILE ${output}/commands.md COMMAND_ERROR_IS_FATAL ANY)
foreach(topic config http methods permissions problems)
    execute_process(COMMAND ${binary} manual markdown ${topic} OUTPUT_FILE ${output}/${topic}.md
                    COMMAND_ERROR_IS_FATAL ANY)
endforeach()

# Only a running node can list its metrics, so they come from calls such as gauge(m, "name", "help", ...).
file(READ ${CMAKE_CURRENT_LIST_DIR}/../../src/daemon/metrics.c source)
string(REGEX REPLACE "\"[ \n]+\"" "" source "${source}")
string(CONCAT page "# Metrics\n\n`/metrics` serves these in the Prometheus text format. Metrics that scripts "
       "define with\n`mk.metrics` are exported as `moonkeeper_script_NAME`.\n\n")
while(source MATCHES "\\(m, (hooks, |apps, )?\"([a-z0-9_]+)\",[^\"(]*\"([^\"]+)\"(.*)")
    string(APPEND page "- `moonkeeper_${CMAKE_MATCH_2}`: ${CMAKE_MATCH_3}\n")
    set(source "${CMAKE_MATCH_4}")
endwhile()
string(REPLACE "`moonkeeper_process_" "`process_" page "${page}")
file(WRITE ${output}/metrics.md "${page}")
