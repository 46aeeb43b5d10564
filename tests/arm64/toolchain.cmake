# Cross-compiles for arm64 with the libraries that sysroot.sh has unpacked into build-arm64/.
set(CMAKE_SYSTEM_NAME Linux)
set(CMAKE_SYSTEM_PROCESSOR aarch64)
set(CMAKE_C_COMPILER clang-22)
set(CMAKE_C_COMPILER_TARGET aarch64-linux-gnu)
set(CMAKE_C_COMPILER_EXTERNAL_TOOLCHAIN /usr) # Debian's cross GCC provides libgcc and the linker.
get_filename_component(CMAKE_SYSROOT ${CMAKE_CURRENT_LIST_DIR}/../../build-arm64/sysroot ABSOLUTE)
set(CMAKE_FIND_ROOT_PATH_MODE_PROGRAM NEVER)
set(CMAKE_FIND_ROOT_PATH_MODE_LIBRARY ONLY)
set(CMAKE_FIND_ROOT_PATH_MODE_INCLUDE ONLY)

# The cross GCC has its own copy of the C library's headers, which may be from another revision.
set(arm64_headers ${CMAKE_SYSROOT}/usr/include)
set(CMAKE_C_FLAGS_INIT "-isystem \"${arm64_headers}/aarch64-linux-gnu\" -isystem \"${arm64_headers}\"")

set(arm64_libraries ${CMAKE_SYSROOT}/usr/lib/aarch64-linux-gnu)
set(ENV{PKG_CONFIG_SYSROOT_DIR} ${CMAKE_SYSROOT})
set(ENV{PKG_CONFIG_LIBDIR} ${arm64_libraries}/pkgconfig:${CMAKE_SYSROOT}/usr/share/pkgconfig)

# Each program names its loader and libraries, so it also starts with an empty environment. Unlike
# DT_RUNPATH, DT_RPATH also applies to the dependencies of a library.
set(CMAKE_EXE_LINKER_FLAGS_INIT "\"-Wl,--dynamic-linker=${arm64_libraries}/ld-linux-aarch64.so.1\" \
\"-Wl,-rpath=${arm64_libraries}\" -Wl,--disable-new-dtags")
