"""The model of the project that all checks share. It contains the source files, the libraries in
layers.txt, the programs in programs.txt and the sources named in CMakeLists.txt files."""

import os
import re
import subprocess
from dataclasses import dataclass

SKIPPED_DIRECTORIES = {".git", "__pycache__", "corpus", "golden"}


@dataclass(frozen=True)
class Library:
    name: str
    layer: int
    pure: bool
    # True for a header-only library, which has no archive.
    interface: bool
    directory: str
    dependencies: tuple


@dataclass(frozen=True)
class Program:
    name: str
    directory: str
    dependencies: tuple


class Tree:
    """A source directory and its build directory. Source paths are relative to the source directory
    and use '/' as the separator."""

    def __init__(self, source, build):
        self.source = os.path.realpath(source)
        self.build = os.path.realpath(build)
        self.files = self._list_files()
        self.libraries = self._read_layers()
        # All .c and .S files that are named in a CMakeLists.txt.
        self.named_sources = set()
        # Maps each source file that is not part of a library to its program.
        self.program_of_source = {}
        library_sources = self._read_cmake_lists()
        self._read_programs(library_sources)

    def path(self, relative):
        return os.path.join(self.source, relative)

    def read(self, relative):
        with open(self.path(relative), encoding="utf-8", errors="replace") as file:
            return file.read()

    def exists(self, relative):
        return os.path.exists(self.path(relative))

    def library_of(self, relative):
        """Returns the innermost library whose directory contains the file, or None."""
        directory = os.path.dirname(relative)
        while directory:
            for library in self.libraries.values():
                if library.directory == directory:
                    return library
            directory = os.path.dirname(directory)
        return None

    def program_of(self, relative):
        """Returns the program that compiles the file, or None. A header outside every library
        belongs to the program whose main.c is in the same directory or the nearest one above it."""
        if relative in self.program_of_source or self.library_of(relative):
            return self.program_of_source.get(relative)
        directory = os.path.dirname(relative)
        while directory and f"{directory}/main.c" not in self.program_of_source:
            directory = os.path.dirname(directory)
        return self.program_of_source.get(f"{directory}/main.c")

    def archive_of(self, library):
        return os.path.join(self.build, library.directory, f"lib{library.name}.a")

    def is_git(self):
        return os.path.exists(self.path(".git"))

    def git_files(self, *options):
        listing = subprocess.run(
            ["git", "-c", f"safe.directory={self.source}", "ls-files", "-z", *options],
            cwd=self.source, check=True, capture_output=True, text=True).stdout
        return [name for name in listing.split("\0") if name]

    def _list_files(self):
        """Lists the source files. Walks the directory instead of querying git, so that new files
        are checked before they are committed."""
        found = []
        for directory, names, files in os.walk(self.source):
            names[:] = sorted(name for name in names if name not in SKIPPED_DIRECTORIES
                              and not (directory == self.source and name.startswith("build"))
                              and os.path.join(directory, name) != self.build)
            for name in sorted(files):
                found.append(os.path.relpath(os.path.join(directory, name), self.source))
        return found

    def _read_layers(self):
        libraries = {}
        with open(os.path.join(self.build, "layers.txt"), encoding="utf-8") as table:
            for line in table.read().split():
                name, layer, pure, interface, directory, dependencies = line.split("|")
                libraries[name] = Library(name, int(layer), pure == "TRUE", interface == "TRUE",
                                          directory, tuple(filter(None, dependencies.split(";"))))
        return libraries

    def _read_programs(self, library_sources):
        with open(os.path.join(self.build, "programs.txt"), encoding="utf-8") as table:
            for line in table.read().splitlines():
                name, directory, words, dependencies = line.split("|")
                sources = [self._source_of(word, directory) for word in words.split(";")
                           if word.endswith((".c", ".S"))]
                program = Program(name, directory, tuple(filter(None, dependencies.split(";"))))
                self.named_sources.update(sources)
                for source in sources:
                    # A test that compiles a source of another program does not become its owner.
                    borrowed = (source in self.program_of_source and
                                not source.startswith(directory + "/"))
                    if source not in library_sources and not borrowed:
                        self.program_of_source[source] = program

    def _read_cmake_lists(self):
        """Adds the sources in all CMakeLists.txt files to named_sources, and returns the subset
        that belongs to libraries."""
        library_sources = set()
        for file in self.files:
            if os.path.basename(file) != "CMakeLists.txt":
                continue
            directory = os.path.dirname(file)
            for command, words in cmake_commands(self.read(file)):
                sources = [self._source_of(word, directory) for word in words
                           if word.endswith((".c", ".S"))]
                self.named_sources.update(sources)
                if command == "nk_library":
                    library_sources.update(sources)
        return library_sources

    def _source_of(self, word, directory):
        if word.startswith(self.source + "/"):
            return os.path.relpath(word, self.source)
        word = re.sub(r"^\$\{(PROJECT|CMAKE)_SOURCE_DIR\}/", "/", word)
        word = re.sub(r"^\$\{CMAKE_CURRENT_(SOURCE|LIST)_DIR\}/", "", word)
        return os.path.normpath(os.path.join("/", directory, word)).lstrip("/")


def cmake_commands(text):
    """Yields (command, arguments) for each call in a CMakeLists.txt, ignoring control flow."""
    text = re.sub(r"#.*", "", text)
    for call in re.finditer(r"(\w+)\s*\(([^()]*(?:\([^()]*\)[^()]*)*)\)", text):
        words = [word.strip('"') for word in call.group(2).split()]
        yield call.group(1), words
