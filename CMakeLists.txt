# The compiled kernels: one shared object, without torch or Python in it, that ctypes loads.
# pip runs this through scikit-build-core. By hand, and for the fuzzer with sanitizers:
#   cmake -S . -B build/fuzz -DTHINWIRE_SANITIZE=ON && cmake --build build/fuzz
cmake_minimum_required(VERSION 3.18)

# CMake would take any g++ that comes earlier on PATH, such as the one that Strawberry Perl installs.
if(CMAKE_HOST_WIN32 AND NOT CMAKE_CXX_COMPILER AND NOT DEFINED ENV{CXX})
  find_program(THINWIRE_CLANG NAMES x86_64-w64-mingw32-clang++ clang++)
  if(THINWIRE_CLANG)
    set(CMAKE_CXX_COMPILER ${THINWIRE_CLANG})
  endif()
endif()
project(thinwire LANGUAGES CXX)

# MSVC has no vector extensions. GCC for Windows compiles the kernels, but they may then crash: it
# does not align the stack for AVX (GCC bug 54412), and frees thread-local objects before their
# destructors run (bug 80816).
if(WIN32 AND NOT (MINGW AND CMAKE_CXX_COMPILER_ID STREQUAL "Clang"))
  message(FATAL_ERROR "On Windows, the kernels need clang for MinGW-w64: see docs/start/install.md")
endif()

option(THINWIRE_SANITIZE "Build for the address and undefined-behaviour sanitizers" OFF)

if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
  set(CMAKE_BUILD_TYPE Release)
endif()
# Loops that matter are vectorized by hand, except in linear.cpp: -O3 would double the time to compile.
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG")
set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)

set(csrc ${CMAKE_CURRENT_SOURCE_DIR}/src/thinwire/native/csrc)

# The same bytes at every level: no fused or reordered arithmetic, whatever CXXFLAGS ask for; lanes of
# integers wrap around, as the machines' do (the bits of a NaN, on the way to being refused, may).
add_library(flags INTERFACE)
target_compile_options(flags INTERFACE
  -Wall -Wextra $<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized> -fno-fast-math -fwrapv -ffp-contract=off -fno-math-errno -fno-trapping-math)
if(THINWIRE_SANITIZE)
  set(sanitizers -fsanitize=address,undefined -fno-sanitize-recover=all)
  target_compile_options(flags INTERFACE ${sanitizers} -fno-omit-frame-pointer -g1)
  target_link_options(flags INTERFACE ${sanitizers})
endif()

# The levels of the instruction set, and what the compiler calls them. A wheel has them all, since nobody
# knows where it will run; an editable install, those of this machine (pyproject.toml).
set(THINWIRE_LEVELS "v3;v4" CACHE STRING "Levels beside baseline, or \"here\": what this machine runs")
set(levels baseline)
set(flags_baseline "")
if(CMAKE_SYSTEM_PROCESSOR MATCHES "^(x86_64|AMD64|amd64)$" AND CMAKE_SIZEOF_VOID_P EQUAL 8
    AND NOT CMAKE_OSX_ARCHITECTURES MATCHES "arm64")
  include(CheckCXXCompilerFlag)
  include(CheckCXXSourceRuns)
  # g++ 9 and 10 know the instructions, but not these names for the sets of them
  set(spelled_v3 -mavx2 -mbmi -mbmi2 -mcx16 -mf16c -mfma -mlzcnt -mmovbe -mpopcnt -msahf)
  set(spelled_v4 ${spelled_v3} -mavx512f -mavx512bw -mavx512cd -mavx512dq -mavx512vl)
  foreach(level v3 v4)
    if(THINWIRE_LEVELS STREQUAL "here")
      set(CMAKE_REQUIRED_INCLUDES ${csrc})
      check_cxx_source_runs("#include \"cpu.h\"\nint main() { return !tw::runs_${level}(); }" THINWIRE_RUNS_${level})
      if(NOT THINWIRE_RUNS_${level})
        continue()
      endif()
    elseif(NOT level IN_LIST THINWIRE_LEVELS)
      continue()
    endif()
    check_cxx_compiler_flag(-march=x86-64-${level} THINWIRE_NAMES_${level})
    if(THINWIRE_NAMES_${level})
      set(flags_${level} -march=x86-64-${level})
    else()
      list(JOIN spelled_${level} " " spelled)
      check_cxx_compiler_flag("${spelled}" THINWIRE_SPELLS_${level})
      if(NOT THINWIRE_SPELLS_${level})
        message(STATUS "This compiler has no instruction set ${level}: built without it")
        continue()
      endif()
      set(flags_${level} ${spelled_${level}})
    endif()
    list(APPEND levels ${level})
    if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
      # thousands of false alarms about GCC's own avx512fintrin.h (GCC bug 105593)
      list(APPEND flags_${level} -Wno-uninitialized)
    endif()
  endforeach()
endif()

# baseline comes first: of functions that several levels emit, the linker keeps the first, which
# has to run on any machine. Several files a level, so that cores share the work.
set(objects "")
set_source_files_properties(${csrc}/linear.cpp PROPERTIES COMPILE_OPTIONS $<$<CONFIG:Release>:-O3>)
foreach(level IN LISTS levels)
  add_library(kernels_${level} OBJECT ${csrc}/kernels.cpp ${csrc}/others.cpp ${csrc}/linear.cpp
    ${csrc}/weights.cpp ${csrc}/attention.cpp)
  target_compile_definitions(kernels_${level} PRIVATE TW_LEVEL=${level})
  target_compile_options(kernels_${level} PRIVATE ${flags_${level}})
  target_link_libraries(kernels_${level} PRIVATE flags Threads::Threads)
  list(APPEND objects $<TARGET_OBJECTS:kernels_${level}>)
endforeach()

if(THINWIRE_SANITIZE)
  add_library(thinwire STATIC ${objects} ${csrc}/dispatch.cpp)
else()
  add_library(thinwire MODULE ${objects} ${csrc}/dispatch.cpp)
endif()
foreach(level v3 v4)
  if(level IN_LIST levels)
    string(TOUPPER ${level} upper)
    target_compile_definitions(thinwire PRIVATE TW_HAS_${upper})
  endif()
endforeach()
target_include_directories(thinwire INTERFACE ${csrc})
target_link_libraries(thinwire PRIVATE flags PUBLIC Threads::Threads)

if(THINWIRE_SANITIZE)
  if(EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/tests/native/fuzz.cpp)
    add_executable(fuzz tests/native/fuzz.cpp)
    target_link_libraries(fuzz PRIVATE thinwire flags)
  endif()
  return()
endif()

if(WIN32)
  set_target_properties(thinwire PROPERTIES PREFIX lib SUFFIX .dll)
  # Python does not search PATH for the compiler's runtime DLLs, and other machines lack them.
  target_link_options(thinwire PRIVATE -static)
else()
  set_target_properties(thinwire PROPERTIES PREFIX lib SUFFIX .so)  # .so on macOS too
  if(NOT APPLE)  # there it is the default
    target_link_options(thinwire PRIVATE -Wl,--no-undefined)
  endif()
endif()
if(SKBUILD_STATE STREQUAL "editable")
  # Beside the Python sources, which is where an editable install imports them from.
  set_target_properties(thinwire PROPERTIES
    LIBRARY_OUTPUT_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR}/src/thinwire/native)
else()
  install(TARGETS thinwire LIBRARY DESTINATION thinwire/native)
endif()
