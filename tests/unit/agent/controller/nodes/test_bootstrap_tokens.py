"""Test the tokens of machines that are not in the inventory. test_controller.py uses a real API server."""

from unittest.mock import Mock

from nodebake.agent.controller.nodes.bootstrap_tokens import SECRET_PREFIX, SECRETS, CachedToken, TokenManager


def test_a_restored_backup_does_not_bring_back_the_token_of_a_removed_worker() -> None:
    """A control plane with a newer inventory has created the other token, which has to stay."""
    api = Mock()
    inventory = Mock(kubelets={}, by_token={})
    manager = TokenManager(api, lambda: inventory, Mock(), lambda *pair: pair == ("removed", "aaaaaa"), retire_after=0)
    secrets = {
        f"{SECRET_PREFIX}aaaaaa": CachedToken("1", "", "", "removed"),
        f"{SECRET_PREFIX}bbbbbb": CachedToken("2", "", "", "added"),
    }
    for name, secret in secrets.items():
        manager.secret_changed(name, None, secret)
        manager.reconcile(Mock(), Mock(get=secrets.get), manager.queue.take())
    assert [call.args[:2] for call in api.call.call_args_list] == [("DELETE", f"{SECRETS}/{SECRET_PREFIX}aaaaaa")]
    assert set(manager.owners()) == {"removed", "added"}, "a later revocation has to queue these machines"
