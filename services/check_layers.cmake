# Rejects includes that go up a layer within a role. nk_layers in the top-level CMakeLists.txt runs
# this script as part of the build and describes LAYERS.
#
#   cmake -DROOT=. -DROLE=services/admin "-DLAYERS=. jobs backup" -P services/check_layers.cmake
cmake_minimum_required(VERSION 4.4)

string(REPLACE " " ";" layers "${LAYERS}")
set(depth 0)
foreach(layer ${layers})
  string(REPLACE "," ";" directories ${layer})
  foreach(directory ${directories})
    set(depth_of_${directory} ${depth})
  endforeach()
  math(EXPR depth "${depth} + 1")
endforeach()

# Returns the first component of a path within the role, or "." for a file directly in the role.
function(directory_of path out_directory)
  if(path MATCHES "^([^/]+)/")
    set(${out_directory} ${CMAKE_MATCH_1} PARENT_SCOPE)
  else()
    set(${out_directory} . PARENT_SCOPE)
  endif()
endfunction()

get_filename_component(role_path ${ROOT}/${ROLE} ABSOLUTE)
file(GLOB_RECURSE files RELATIVE ${role_path} ${role_path}/*.c ${role_path}/*.h)

# main.c assembles the program, so it may include any layer.
list(REMOVE_ITEM files main.c)
set(problems "")
foreach(file ${files})
  directory_of(${file} from)
  if(NOT DEFINED depth_of_${from})
    string(APPEND problems " ${ROLE}/${file}: error: nk_layers does not list ${from}/\n")
    continue()
  endif()
  file(STRINGS ${role_path}/${file} includes REGEX "^#include \"(${ROLE}/|\\.\\./)")
  foreach(include ${includes})
    string(REGEX REPLACE "^#include \"(${ROLE}/)?([^\"]+)\".*" "\\2" header "${include}")
    directory_of("${header}" to)
    if(NOT to STREQUAL from AND NOT depth_of_${to} GREATER depth_of_${from})
      string(APPEND problems " ${ROLE}/${file}: error: ${header} is not in a lower layer\n")
    endif()
  endforeach()
endforeach()
if(problems)
  message(FATAL_ERROR "The layers of ${ROLE} are, from the top: ${LAYERS}\n${problems}")
endif()
