"""The description of changed packages and settings."""

from nodebake.builder.sources.debian import versions
from nodebake.protocol.updates.facts import REQUESTED, Facts, Topic, between, describe, without_api_address


def test_dependencies_do_not_hide_the_requested_packages() -> None:
    old: Facts = {Topic.PACKAGES: {"amd64/tree": "2"}, REQUESTED: {"tree": ""}}
    dependencies = {f"amd64/lib{number}": f"1.{number}" for number in range(20)}
    new: Facts = {
        Topic.PACKAGES: {**dependencies, "amd64/snmpd": "5.9", "amd64/tree": "2"},
        REQUESTED: {"snmpd": "", "tree": ""},
    }
    requested, others = describe(between(old, new))
    assert requested == "added extra packages: amd64/snmpd (5.9)"
    assert others.startswith("added Debian packages: amd64/lib0") and others.endswith("and more")
    assert describe(between(new, old))[0] == "removed extra packages: amd64/snmpd (5.9)"


def test_the_build_says_which_packages_come_and_go() -> None:
    lines = versions._differences({"a": "1", "b": "1", "c": "1"}, {"b": "1", "c": "2", "d": "5.9"})
    assert list(lines) == ["a 1 (removed)", "c 1 -> 2", "d 5.9 (added)"]


def test_the_first_chart_changes_no_setting() -> None:
    assert not between({Topic.SETTINGS: {"has helm": "false"}}, {Topic.SETTINGS: {"has helm": "true"}})


def test_a_plan_says_that_no_rollback_undoes_a_new_address() -> None:
    before: Facts = {Topic.SETTINGS: {"vip": "10.0.0.1", "swap": "off"}}
    after: Facts = {Topic.SETTINGS: {"vip": "10.0.0.2", "swap": "refuse"}}
    assert "no rollback undoes that" in describe(between(before, after))[-1]
    back = between(without_api_address(after), without_api_address(before))
    assert describe(back) == ["changed settings: swap (refuse -> off)"]
