cmake_minimum_required(VERSION 4.4)
project(norikv VERSION 0.13.0 LANGUAGES C)

# deploy/toolchain checks the same versions before any package is installed.
if(NOT (CMAKE_C_COMPILER_ID STREQUAL "GNU" AND CMAKE_C_COMPILER_VERSION VERSION_GREATER_EQUAL 16) AND
    NOT (CMAKE_C_COMPILER_ID STREQUAL "Clang" AND CMAKE_C_COMPILER_VERSION VERSION_GREATER_EQUAL 22))
  message(FATAL_ERROR "NoriKV requires GCC 16 or Clang 22, or a later version, but ${CMAKE_C_COMPILER} is "
    "${CMAKE_C_COMPILER_ID} ${CMAKE_C_COMPILER_VERSION}. To install GCC, see deploy/toolchain --help.")
endif()

option(NK_INVARIANTS "check expensive invariants (NK_INVARIANT)" OFF)
option(NK_INJECT_BUGS "let the tests enable the bugs in common/base/injected_bug.h" OFF)
option(NK_FUZZ "build the fuzz targets with libFuzzer instead of the replay main" OFF)
option(NK_REQUIRE_TESTS "treat the dependencies of the tests as required" OFF)
option(NK_COVERAGE "record line coverage; requires Clang" OFF)
set(NK_SANITIZE "" CACHE STRING "value of -fsanitize=, empty for none")

set(CMAKE_C_STANDARD 23)
set(CMAKE_C_STANDARD_REQUIRED ON)
set(CMAKE_C_EXTENSIONS ON)
set(CMAKE_C_FLAGS_RELEASE "-O2 -g")
set(CMAKE_C_FLAGS_DEBUG "-O1 -g")
find_program(NK_CCACHE ccache)
if(NK_CCACHE)
  set(CMAKE_C_COMPILER_LAUNCHER ${NK_CCACHE})
endif()

include(deploy/cmake/dependencies.cmake)
include(deploy/cmake/version.cmake)
include(deploy/cmake/hardening.cmake)

add_compile_definitions(_GNU_SOURCE)
add_compile_options(-Wall -Wextra -Wpedantic -Wshadow -Wstrict-prototypes -Wmissing-prototypes
  -Wpointer-arith -Wwrite-strings -Wvla -fno-omit-frame-pointer -fno-common)
if(NK_INVARIANTS)
  add_compile_definitions(NK_INVARIANTS=1)
endif()
if(NK_INJECT_BUGS)
  add_compile_definitions(NK_INJECT_BUGS=1)
endif()
if(NK_SANITIZE)
  # A sanitizer's report needs only line tables, which are much cheaper than full debug information.
  add_compile_options(-fsanitize=${NK_SANITIZE} -g1)
  add_link_options(-fsanitize=${NK_SANITIZE})
  if(NOT NK_SANITIZE MATCHES "thread")
    add_compile_options(-fno-sanitize-recover=all)
  endif()
endif()
# In continuous mode (%c), the counters are mapped from the profile file, so the coverage of a
# process that a test kills is not lost. The processes of each program share four files (%4m).
if(NK_COVERAGE)
  add_compile_options("$<$<COMPILE_LANGUAGE:C>:SHELL:-mllvm -runtime-counter-relocation>"
    -fprofile-instr-generate=${PROJECT_BINARY_DIR}/profiles/%4m%c.profraw -fcoverage-mapping)
  add_link_options(-fprofile-instr-generate)
endif()
include_directories(${PROJECT_SOURCE_DIR})

# Declares a library, its layer and the project libraries that it uses. Configuration fails if a
# dependency is in the same layer or a higher one. tests/tidy checks that a PURE library has no
# writable data and uses no external symbol other than the memory functions.
#
#   nk_library(raft LAYER 2 PURE SOURCES node.c step.c DEPS nk_base SYSTEM lz4)
set_property(GLOBAL PROPERTY NK_LIBRARIES "")
function(nk_library name)
  cmake_parse_arguments(L "PURE;INTERFACE" "LAYER" "SOURCES;DEPS;SYSTEM" ${ARGN})
  if(L_UNPARSED_ARGUMENTS OR NOT DEFINED L_LAYER)
    message(FATAL_ERROR "nk_library(${name}): LAYER is missing or an argument is unknown: ${L_UNPARSED_ARGUMENTS}")
  endif()
  foreach(dep ${L_DEPS})
    get_property(dep_layer GLOBAL PROPERTY NK_LAYER_${dep})
    if(NOT DEFINED dep_layer)
      message(FATAL_ERROR "nk_library(${name}): ${dep} is not declared yet")
    elseif(NOT dep_layer LESS L_LAYER)
      message(FATAL_ERROR "nk_library(${name}): layer ${L_LAYER} may not use ${dep} of layer ${dep_layer}")
    endif()
    get_property(dep_pure GLOBAL PROPERTY NK_PURE_${dep})
    if(L_PURE AND NOT dep_pure)
      message(FATAL_ERROR "nk_library(${name}): a PURE library may not use ${dep}, which is not PURE")
    endif()
  endforeach()
  if(L_INTERFACE)
    add_library(${name} INTERFACE)
    target_link_libraries(${name} INTERFACE ${L_DEPS})
    set(L_PURE TRUE)
  else()
    add_library(${name} STATIC ${L_SOURCES})
    target_link_libraries(${name} PUBLIC ${L_DEPS} PRIVATE ${L_SYSTEM})
  endif()
  set_property(GLOBAL PROPERTY NK_LAYER_${name} ${L_LAYER})
  set_property(GLOBAL PROPERTY NK_PURE_${name} ${L_PURE})
  set_property(GLOBAL APPEND PROPERTY NK_LIBRARIES ${name})
  file(RELATIVE_PATH dir ${PROJECT_SOURCE_DIR} ${CMAKE_CURRENT_SOURCE_DIR})
  set_property(GLOBAL APPEND_STRING PROPERTY NK_LAYER_TABLE
    "${name}|${L_LAYER}|${L_PURE}|${L_INTERFACE}|${dir}|${L_DEPS}\n")
endfunction()

# Declares the subdirectories of a role as layers, from the top down. Building `target` fails if a
# file includes a header of the role that is neither in its own directory nor in a lower layer.
# Directories joined by commas share a layer and cannot include each other. "." stands for the files
# directly in the role's directory. Every subdirectory must be listed.
#
#   nk_layers(gateway grpc,http . api routing)
function(nk_layers target)
  file(RELATIVE_PATH role ${PROJECT_SOURCE_DIR} ${CMAKE_CURRENT_SOURCE_DIR})
  list(JOIN ARGN " " layers)
  add_custom_target(${target}_layers
    COMMAND ${CMAKE_COMMAND} -DROOT=${PROJECT_SOURCE_DIR} -DROLE=${role} -DLAYERS=${layers}
      -P ${PROJECT_SOURCE_DIR}/services/check_layers.cmake
    COMMENT "Checking the layers of ${role}" VERBATIM)
  add_dependencies(${target} ${target}_layers)
endfunction()

# Declares an executable. Pass OWN_HOOKS if it defines nk_assert_fail and nk_table_hash_key itself.
function(nk_program name)
  cmake_parse_arguments(P "OWN_HOOKS" "" "SOURCES;DEPS;SYSTEM" ${ARGN})
  add_executable(${name} ${P_SOURCES})
  if(NOT P_OWN_HOOKS)
    target_sources(${name} PRIVATE ${PROJECT_SOURCE_DIR}/common/env_posix/assert_posix.c
      ${PROJECT_SOURCE_DIR}/common/env_posix/hash_key_posix.c)
  endif()
  target_link_libraries(${name} PRIVATE ${P_DEPS} ${P_SYSTEM})
  file(RELATIVE_PATH dir ${PROJECT_SOURCE_DIR} ${CMAKE_CURRENT_SOURCE_DIR})
  set_property(GLOBAL APPEND_STRING PROPERTY NK_PROGRAM_TABLE "${name}|${dir}|${P_SOURCES}|${P_DEPS}\n")
endfunction()

enable_testing()
# common/ also adds proto/, because proto/ lies between two of its layers.
add_subdirectory(common)
add_subdirectory(services)
# Container images are built without the tests.
if(EXISTS ${PROJECT_SOURCE_DIR}/tests)
  add_subdirectory(tests)
endif()
add_subdirectory(deploy)

# tests/tidy reads these files. Each library is a line "name|layer|pure|interface|directory|deps",
# and each program is a line "name|directory|sources|deps".
get_property(layer_table GLOBAL PROPERTY NK_LAYER_TABLE)
file(GENERATE OUTPUT ${PROJECT_BINARY_DIR}/layers.txt CONTENT "${layer_table}")
get_property(program_table GLOBAL PROPERTY NK_PROGRAM_TABLE)
file(GENERATE OUTPUT ${PROJECT_BINARY_DIR}/programs.txt CONTENT "${program_table}")
