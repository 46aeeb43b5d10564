# Installs the manual and every file to which it links, directly or through other pages. The files keep
# their relative paths, so that the links resolve.
#
# Runs during `cmake --install`, with the variables source_dir and doc_dir.
cmake_policy(VERSION 4.4)
cmake_path(ABSOLUTE_PATH doc_dir BASE_DIRECTORY "${CMAKE_INSTALL_PREFIX}/")

# The bundled scripts and the examples are meant to be copied, so they are installed even without a link.
set(pending MANUAL.md scripts lua/examples conf/node.lua conf/cluster conf/examples
    conf/integrations conf/packaging/container conf/systemd/needrestart.conf conf/systemd/vip.conf)
set(visited "")
while(pending)
    list(POP_FRONT pending path)
    if(path IN_LIST visited)
        continue()
    endif()
    list(APPEND visited ${path})
    if(IS_DIRECTORY ${source_dir}/${path})
        file(GLOB_RECURSE contents RELATIVE ${source_dir} ${source_dir}/${path}/*)
        list(APPEND pending ${contents})
        continue()
    endif()
    cmake_path(GET path PARENT_PATH directory)
    file(INSTALL ${source_dir}/${path} DESTINATION ${doc_dir}/${directory})
    if(path MATCHES "\\.md$")
        file(READ ${source_dir}/${path} text)
        string(REPLACE "](" "<link>" text "${text}") # An unmatched bracket would corrupt the list.
        string(REGEX MATCHALL "<link>[A-Za-z0-9_@./-]+[#)]" links "${text}")
        list(TRANSFORM links REPLACE "<link>(.*)." "\\1")
        foreach(link ${links})
            cmake_path(APPEND directory ${link} OUTPUT_VARIABLE target)
            cmake_path(NORMAL_PATH target)
            if(EXISTS ${source_dir}/${target}) # Code such as handlers[name](event) resembles a link.
                list(APPEND pending ${target})
            endif()
        endforeach()
    endif()
endwhile()
