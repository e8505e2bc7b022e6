#!/usr/bin/env python3
"""Tests tests/checks/compatibility on a small release in a temporary Git repository."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

CHECK = "tests/checks/compatibility"
MIGRATION = "inbox-runtime/migrations/postgres/0001_inbox.sql"
CITUS = "inbox-runtime/migrations/citus/colocate.sql"
ROWS = "tests/guarantees/tests/operations/frozen/v0.1/sqlite.sql"
LISTING = "docs/public-api/shop.txt"
ATTRIBUTE = "inbox-runtime/docs/attribute.md"
OLD_HEADING = "### From 0123abcd (2020-01-01)"
OLD_STEP = "- `Queue::depth` returns a number."
RELEASE = {
    MIGRATION: "CREATE TABLE claims (id text);\n",
    CITUS: "SELECT 1;\n",
    ROWS: "INSERT INTO claims VALUES ('m-1');\n",
    ATTRIBUTE: "\n# Options\n\n| `on = 1` | a |\n| `batch(max = 1)` | b |\n| `max = 1` in `batch(..)` | c |\n",
    "Cargo.toml": '[package]\nname = "shop"\n[features]\ndefault = ["tls"]\ntls = []\nnats = []\n',
    "CHANGELOG.md": f"## Upgrade steps\n\n{OLD_HEADING}\n\n{OLD_STEP}\n\n## Features\n",
    LISTING: """\
shop::Open  #[non_exhaustive] pub enum Open
shop::Open::Nack  Nack
shop::Open::Wait  #[non_exhaustive] Wait
shop::Outcome  pub enum Outcome
shop::Point  literal
shop::Point  pub struct Point
shop::Source  impl Source for Queue
shop::Source  pub trait Source
shop::nats::Queue  Send
shop::nats::Queue  impl Source for Queue
shop::nats::Queue  pub struct Queue
shop::nats::Queue::depth  pub fn depth(&self) -> u32
shop::nats::Queue::max_delay  pub fn max_delay(self) -> Self
""",
}
# A Git hook's variables would point Git at the real repository.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
ENVIRONMENT |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}


class Compatibility(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for path, text in RELEASE.items():
            self.write(path, text)
        self.write(CHECK, "")
        shutil.copy(Path(__file__).with_name("compatibility"), self.root / CHECK)
        self.git("init")
        self.release()
        self.commit()

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.root, env=ENVIRONMENT, text=True, stderr=subprocess.STDOUT)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--message=change")

    def release(self) -> None:
        """Commits the working tree as the last release, and starts an empty group of steps for it."""
        self.commit()
        self.write("tests/last-release", self.git("rev-parse", "HEAD"))
        self.heading = self.git("log", "-1", "--abbrev=8", "--format=### From %h (%cs)").strip()
        self.add_step("")

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def remove_lines(self, word: str, path: str = LISTING) -> None:
        self.write(path, "".join(line for line in RELEASE[path].splitlines(keepends=True) if word not in line))

    def add_step(self, step: str) -> None:
        self.write_changelog(self.heading, f"- {step}", OLD_HEADING, OLD_STEP)

    def write_changelog(self, *paragraphs: str) -> None:
        self.write("CHANGELOG.md", "\n\n".join(["## Upgrade steps", *paragraphs, "## Features\n"]))

    def check(self) -> subprocess.CompletedProcess[str]:
        return subprocess.run([self.root / CHECK], env=ENVIRONMENT, capture_output=True, text=True, check=False)

    def assert_passes(self) -> None:
        result = self.check()
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    def assert_fails(self, message: str) -> None:
        result = self.check()
        self.assertEqual(result.returncode, 1, message)
        self.assertIn(message, result.stderr)

    def assert_needs_step(self, name: str) -> None:
        self.add_step("")
        self.assert_fails(f"name `{name}` in")
        self.add_step(f"`{name}` is different.")
        self.assert_passes()

    def test_a_new_format_passes(self) -> None:
        self.write(MIGRATION.replace("0001", "0002"), "ALTER TABLE claims ADD note text;\n")
        self.write(ROWS.replace("v0.1", "format-2"), "INSERT INTO claims VALUES ('m-1', 'note');\n")
        self.assert_passes()

    def test_released_sql_cannot_change(self) -> None:
        for path in (MIGRATION, CITUS, ROWS):
            self.add_step(f"`{path}` is different.")
            self.write(path, RELEASE[path] + "-- a comment\n")
            self.assert_fails(f"{path} was released, and has changed")
            self.git("mv", path, f"{path}.old")
            self.commit()
            self.assert_fails(f"{path} was released, and is gone")

    def test_a_clone_without_the_release_fails(self) -> None:
        self.git("clone", "--depth=1", self.root.as_uri(), "shallow")
        self.root /= "shallow"
        self.assert_fails("help: git fetch --unshallow")
        self.git("fetch", "--unshallow")
        self.assert_passes()
        self.write("tests/last-release", "HEAD\n")
        self.assert_fails("does not hold a full commit hash")

    def test_only_the_whole_name_in_an_upgrade_step_excuses_a_removed_method(self) -> None:
        self.remove_lines("max_delay")
        others = ["`max_delay`", "`Queue`", "`MyQueue::max_delay`", "`Queue::max_delay_ms`", "`sqs::Queue::max_delay`"]
        for step in [*others, "Queue::max_delay", "<!-- `Queue::max_delay` -->", "\n## Fixes\n`Queue::max_delay`"]:
            self.add_step(step)
            self.assert_fails("shop::nats::Queue::max_delay is gone")
        for step in ["`Queue::max_delay`", "`shop::nats::Queue::max_delay(..)`", "\n#### API\n`Queue::max_delay`"]:
            self.add_step(step)
            self.assert_passes()

    def test_a_released_step_does_not_excuse_another_change(self) -> None:
        self.write(LISTING, RELEASE[LISTING].replace("u32", "u64"))
        self.assert_needs_step("Queue::depth")

    def test_a_step_outside_the_group_of_the_release_excuses_nothing(self) -> None:
        self.remove_lines("max_delay")
        step = "- `Queue::max_delay` is removed."
        for paragraphs in [(self.heading, OLD_HEADING, OLD_STEP, step), (step, self.heading, OLD_HEADING, OLD_STEP)]:
            with self.subTest(paragraphs):
                self.write_changelog(*paragraphs)
                self.assert_fails(f'name `Queue::max_delay` in a new step under "{self.heading}"')

    def test_a_reworded_step_excuses_nothing(self) -> None:
        self.write(LISTING, RELEASE[LISTING].replace("u32", "u64"))
        self.write_changelog(self.heading, OLD_HEADING, f"{OLD_STEP} Do not parse `Queue::depth`.")
        self.assert_fails("shop::nats::Queue::depth has changed")

    def test_a_released_step_in_the_group_of_the_release_excuses_nothing(self) -> None:
        self.write(LISTING, RELEASE[LISTING].replace("u32", "u64"))
        # The step was moved up, or its heading was renamed.
        for paragraphs in [(self.heading, OLD_STEP, OLD_HEADING), (self.heading, OLD_STEP)]:
            with self.subTest(paragraphs):
                self.write_changelog(*paragraphs)
                self.assert_fails("shop::nats::Queue::depth has changed")

    def test_the_first_group_must_be_that_of_the_release(self) -> None:
        self.remove_lines("max_delay")
        for paragraphs in [(), (OLD_HEADING,), (OLD_HEADING, self.heading), (f"<!--\n{self.heading}\n-->",)]:
            with self.subTest(paragraphs):
                self.write_changelog(*paragraphs)
                self.assert_fails(f'help: add the heading "{self.heading}"')
                self.assertEqual(self.check().stderr.count("help:"), 1)

    def test_a_heading_can_have_a_longer_hash_and_a_version(self) -> None:
        commit = self.git("rev-parse", "HEAD~").strip()
        self.write_changelog(f"### From {commit} (version 0.1.0, 2020-02-02)", OLD_HEADING, OLD_STEP)
        self.assert_passes()

    def test_a_removed_type_or_module_covers_its_members_and_implementations(self) -> None:
        self.remove_lines("Queue")
        self.assert_needs_step("Queue")
        self.add_step("`shop::nats` is gone.")
        self.assert_passes()

    def test_a_type_must_stay_send(self) -> None:
        self.remove_lines("Send")
        self.assert_needs_step("Queue")

    def test_another_spelling_by_rustdoc_is_no_change(self) -> None:
        lines = "shop::Failure  type Failure = dyn Error + {}\nshop::Page  impl<T> StructuralPartialEq for Page<T>{}\n"
        self.write(LISTING, RELEASE[LISTING] + lines.format("Sync + Send", ""))
        self.release()
        self.write(LISTING, RELEASE[LISTING] + lines.format("Send + Sync", " where T: PartialEq"))
        self.assert_passes()
        self.write(LISTING, RELEASE[LISTING] + lines.format("Send", " where T: PartialEq"))
        self.assert_needs_step("Failure")

    def test_additions_that_break_need_a_step(self) -> None:
        for name, line in {
            "Source::open": "shop::Source::open  fn open(&self) (required)",
            "Source::Item": "shop::Source::Item  type Item: Iterator<Item = u8>",
            "Source::NAME": "shop::Source::NAME  const NAME: &str",
            "Outcome::Late": "shop::Outcome::Late  Late(u32)",
            "Nack::delay": "shop::Open::Nack::delay  delay: u32",
            "Point::z": "shop::Point::z  z: u32",
        }.items():
            self.write(LISTING, f"{RELEASE[LISTING]}{line}\n")
            self.assert_needs_step(name)

    def test_other_additions_pass(self) -> None:
        additions = """\
shop::New  pub trait New
shop::New::open  fn open(&self) (required)
shop::Open::Late  Late
shop::Open::Wait::delay  delay: u32
shop::Outcome::is_late  pub fn is_late(&self) -> bool
shop::Source::LIMIT  const LIMIT: u32 = 1
shop::Source::close  fn close(&self)
shop::nats::Queue::name  name: String
"""
        self.write(LISTING, RELEASE[LISTING] + additions)
        self.assert_passes()

    def test_features_need_a_step(self) -> None:
        self.remove_lines("nats", "Cargo.toml")
        self.assert_needs_step("shop/nats")
        self.write("Cargo.toml", RELEASE["Cargo.toml"].replace('["tls"]', "[]"))
        self.assert_needs_step("shop/default")

    def test_options_need_a_step(self) -> None:
        self.remove_lines("`on", ATTRIBUTE)
        self.assert_needs_step("inbox_handler(on)")
        self.remove_lines(" in ", ATTRIBUTE)
        self.assert_needs_step("inbox_handler(batch(max))")

    def test_a_listing_that_the_release_lacks_is_compared_with_its_first_version(self) -> None:
        self.write("docs/public-api/rig.txt", "rig::run  pub fn run()\n")
        self.commit()
        self.write("docs/public-api/rig.txt", "rig::run  pub fn run(times: u32)\n")
        self.commit()
        self.assert_needs_step("run")


if __name__ == "__main__":
    unittest.main()
