"""Tests that norikvctl destroys nothing because of missing input."""

from support import harness
from support.norikvctl import DataCtlTest, Terminal

BACKUP = "20261226-023000-1a2b3c4d-7"


class Confirmation(DataCtlTest):
    def test_destructive_commands_require_yes_without_a_terminal(self):
        self.output("put", "kept", "value")
        for words in (("delete", "--all"), ("delete", "--prefix", "k"),
                      ("delete", "--prefix", "missing"), ("keyspace", "delete", "default"),
                      ("restore", BACKUP, "--shards", "0-7", "--replace"),
                      ("restore", BACKUP, "--keyspace", "default", "--replace"),
                      ("accept", "--shards", "0"), ("release-data", self.node.node_id, "lost"),
                      ("placement", "set-replication-factor", "1"), ("cluster-version", "release")):
            for answer in (b"", b"n\n", b"y\n"):
                with self.subTest(words=words, answer=answer):
                    code, output, error = self.ctl(*words, stdin=answer)
                    self.assertEqual((code, output), (2, ""))
                    self.assertIn("add --yes", error)
        self.assertEqual(self.output("get", "kept"), "value")

    def test_a_terminal_receives_the_question(self):
        for answer, message in (("n\n", "canceled"), ("y\n", "no such keyspace")):
            terminal = Terminal(self, ("keyspace", "delete", "missing"), ("stdin", "stderr"))
            terminal.answer("Continue? [y/N] ", answer)
            terminal.finish()
            self.assertIn(message, terminal.screen)

    def test_put_writes_an_empty_value_only_from_an_argument(self):
        self.output("put", "config", "value")
        code, _, error = self.ctl("put", "config")
        self.assertEqual(code, 2)
        self.assertIn("standard input is empty", error)
        self.assertEqual(self.output("get", "config"), "value")
        self.output("put", "config", "")
        self.assertEqual(self.output("get", "config"), "")


if __name__ == "__main__":
    harness.main()
