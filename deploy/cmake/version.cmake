# Sets NK_VERSION_DEFINITIONS for common/service/version_text.c. A rolling upgrade cannot skip a
# minor release, so the oldest writable cluster version is the last minor release before this one.
block(PROPAGATE NK_VERSION_DEFINITIONS)
  set(list_file ${PROJECT_SOURCE_DIR}/deploy/releases.txt)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${list_file})
  file(STRINGS ${list_file} releases REGEX "^[0-9]")
  foreach(release IN LISTS releases)
    string(REGEX MATCH "^[0-9]+\\.[0-9]+" minor_release ${release})
    if(minor_release VERSION_LESS ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})
      set(oldest ${minor_release}.0)
    endif()
  endforeach()
  set(NK_VERSION_DEFINITIONS NK_BUILD_VERSION="${PROJECT_VERSION}" NK_OLDEST_VERSION="${oldest}")
endblock()
