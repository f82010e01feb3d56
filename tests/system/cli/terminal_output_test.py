"""Tests that keys, values and input files cannot send control characters to a terminal."""

from support import harness
from support.norikvctl import DataCtlTest, Terminal, jsonl

# This text sets the window title, moves the cursor, and uses DEL and the C1 form of "ESC [".
HOSTILE = "\x1b]0;title\x07\x08\x7f\x9b2J"


class TerminalOutput(DataCtlTest):
    def show(self, *words):
        terminal = Terminal(self, words, ("stdout", "stderr"))
        terminal.finish()

        # The terminal translates newlines, and the command erases its own progress line.
        return terminal.screen.replace("\r\n", "\n").replace("\r\x1b[K", "")

    def test_get_keeps_the_layout_of_text(self):
        value = "C:\\dir\tسلام\nnext\r\x1b[2J"
        self.output("put", "text", value)
        self.assertEqual(self.show("get", "text"), "C:\\dir\tسلام\nnext\\x0d\\x1b[2J\n")
        self.assertEqual(self.output("get", "text"), value)
        self.output("put", "binary", stdin=b"a\x9b\0")
        self.assertEqual(self.show("get", "binary"), "a\\x9b\\x00\n")

    def test_no_command_prints_control_characters(self):
        key = f"key{HOSTILE}"
        self.load([{"key": key, "value": HOSTILE}])
        self.assertEqual(self.export("key"), [{"key": key, "value": HOSTILE}])
        directory = harness.make_directory("hostile-input")
        (directory / "syntax").write_text('{"key": "title\x7f\x9b" \x1b}\n{"title\x9b', "utf-8")
        (directory / "tags").write_bytes(jsonl([{"key": f"{{tag}}{HOSTILE}", "value": ""}]))
        for words in (("get", key), ("get", key, "--json"), ("get", key, f"missing{HOSTILE}"),
                      ("scan", "key"), ("scan", "key", "--json"), ("export", "key"),
                      ("delete", "--prefix", "key", "--dry-run"), ("get", f"--{HOSTILE}"),
                      ("import", "--dry-run", directory / "syntax"),
                      ("import", "--dry-run", directory / "tags")):
            with self.subTest(words):
                screen = self.show(*words)
                self.assertNotEqual(screen, "")
                self.assertNotRegex(screen, "[\0-\x08\x0b-\x1f\x7f-\x9f]")


if __name__ == "__main__":
    harness.main()
